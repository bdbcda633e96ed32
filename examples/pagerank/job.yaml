# PageRank with a damping factor of 0.85. A page without links shares its rank
# among all pages.
#
#   millrace run examples/pagerank/job.yaml
name: PageRank
source:
  files: [examples/pagerank/links.csv]
stages:
  - name: links
    sql: SELECT page, target, 1 / count(*) OVER (PARTITION BY page) AS share FROM input
  - name: pages
    sql: |
      SELECT page, bool_or(has_links) AS has_links
      FROM (SELECT page, true AS has_links FROM links UNION ALL SELECT target, false FROM links)
      GROUP BY page
  - sql: SELECT page, 1 / (SELECT count(*) FROM pages) AS rank FROM pages
  - name: ranks
    repeat:
      stages:
        - name: votes
          sql: SELECT target AS page, sum(rank * share) AS vote FROM links JOIN ranks USING (page) GROUP BY target
        - name: shared
          sql: |
            SELECT (0.15 + 0.85 * sum(if(has_links, 0, rank))) / count(*) AS base
            FROM pages JOIN ranks USING (page)
        - sql: SELECT page, base + 0.85 * coalesce(vote, 0) AS rank FROM pages LEFT JOIN votes USING (page), shared
      # input has the new ranks, and ranks has the ranks before the round.
      until: SELECT sum(abs(input.rank - ranks.rank)) < 0.001 FROM input JOIN ranks USING (page)
      max_rounds: 40
  - sql: SELECT page, round(rank, 4) AS rank FROM ranks ORDER BY rank DESC, page
