# Joins orders with their customers. On a cluster, large tables are exchanged by customer_id.
name: revenue by country
tables:
  orders: examples/orders/2026-*.csv
  customers: examples/orders/customers.csv
stages:
  - sql: |
      SELECT country, count(order_id) AS orders, sum(total) AS revenue
      FROM customers LEFT JOIN orders USING (customer_id)
      GROUP BY country ORDER BY revenue DESC
