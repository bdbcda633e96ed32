-- Ways to write windows, over the events of nexmark.sql and in its format.
CREATE MACRO tumbling(t) AS time_bucket(INTERVAL '10 s', t);
CREATE MACRO hopping(t) AS time_buckets(INTERVAL '14 s', INTERVAL '7 s', t);
CREATE MACRO hops(t) AS [time_bucket(INTERVAL '7 s', t), time_bucket(INTERVAL '7 s', t) - INTERVAL '7 s'];

-- regrouped: rows
WITH counts AS (SELECT person, tumbling(seen) AS w, count(*) AS n FROM (SELECT person, ts AS seen FROM input) GROUP BY ALL)
SELECT w, n, count(*) AS people FROM counts GROUP BY ALL ORDER BY w

-- rollup: rows
SELECT tumbling(ts) AS w, kind, count(*) AS n FROM input GROUP BY w, ROLLUP (kind)

-- hops_with_a_table: rows
SELECT hopping(i.ts) AS w, w + INTERVAL '14 s' AS stop, l.label, i.kind, count(DISTINCT i.person), sum(l.price) AS total
FROM input i JOIN (SELECT number AS category, label, 2 AS price FROM 'labels.csv') l USING (category) GROUP BY ALL HAVING total > 2
-- plain
SELECT w, w + INTERVAL '14 s' AS stop, label, kind, count(DISTINCT i.person), 2 * count(*) AS total
FROM (SELECT *, unnest(hops(ts)) AS w FROM input) i JOIN 'labels.csv' ON category = number GROUP BY ALL HAVING total > 2

-- hops_with_a_zone: rows
WITH sales AS (FROM input WHERE kind = 'bid')
SELECT hopping(ts::TIMESTAMPTZ) AS w, median(price) AS m, max(url.upper()) AS u FROM sales GROUP BY hopping(ts::TIMESTAMPTZ) ORDER BY 1
-- plain
SELECT w, median(price) AS m, max(upper(url)) AS u FROM (SELECT *, unnest(hops(ts::TIMESTAMPTZ)) AS w FROM input WHERE kind = 'bid') GROUP BY w

-- sessions_without_a_key: rows
SELECT count(DISTINCT person) AS n, max(filename) AS f FROM input GROUP BY session_start(INTERVAL '1 hour', if(kind = 'bid', ts, NULL))
-- plain
SELECT count(DISTINCT person) AS n, max(filename) AS f FROM input GROUP BY kind = 'bid'

-- equal_keys: rows
SELECT DISTINCT ON (kind, name, span, [{a: span}], MAP {1: span}, zero, [zero / 0]) kind
FROM (SELECT kind, ['é', 'E'][price % 2 + 1] COLLATE nocase.noaccent AS name, ['1 day', '24 hours'][price % 2 + 1]::INTERVAL AS span,
  ['0', '-0'][price % 2 + 1]::DOUBLE AS zero FROM input)

-- ranked_by_the_end: rows
SELECT tumbling(ts) AS start, tumbling(ts) + INTERVAL '10 s' AS stop, kind, count(*) AS n FROM input GROUP BY start, stop, kind
QUALIFY row_number() OVER (PARTITION BY stop ORDER BY n DESC, kind) = 1

-- hops_by_the_end: rows
SELECT epoch(hopping(ts) + INTERVAL '14 s') AS stop, kind, count(*) AS n FROM input GROUP BY stop, kind
QUALIFY row_number() OVER (PARTITION BY stop ORDER BY n DESC, kind) = 1
-- plain
SELECT epoch(w + INTERVAL '14 s') AS stop, kind, count(*) AS n FROM (SELECT *, unnest(hops(ts)) AS w FROM input) GROUP BY stop, kind
QUALIFY row_number() OVER (PARTITION BY stop ORDER BY n DESC, kind) = 1

-- days_of_hops: refused key of a plain GROUP BY
SELECT hopping(ts)::DATE, count(*) FROM input GROUP BY ALL

-- limit: refused write QUALIFY
SELECT tumbling(ts) AS w, count(*) AS n FROM input GROUP BY w ORDER BY n LIMIT 3

-- across_windows: refused one window at a time
SELECT hopping(ts) AS w, lag(count(*)) OVER (ORDER BY w) FROM input GROUP BY w

-- ranked_sessions: refused can't rank
SELECT session_start('1 s', ts) AS w, person FROM input GROUP BY w, person QUALIFY row_number() OVER (PARTITION BY w) = 1

-- with_twice: refused joined only with tables
WITH counts AS (SELECT tumbling(ts) AS w, count(*) AS n FROM input GROUP BY w) FROM counts a, counts b

-- no_key: refused key of a plain GROUP BY
SELECT hopping(ts) FROM input

-- clock: refused can't group by now()
SELECT tumbling(now()), count(*) FROM input GROUP BY ALL

-- uneven: refused a whole number of hops
SELECT count(*) FROM input GROUP BY time_buckets('10 s', '1 minute', ts)

-- months: refused without months
SELECT count(*) FROM input GROUP BY session_start('1 month', ts)

-- text: refused --types 'ts TIMESTAMP'
SELECT count(*) FROM input GROUP BY hopping(url)
