-- Synthetic page views, and 43 queries of our own with the shapes of ClickBench's queries, in their order.
-- A few visitors, phrases and pages are frequent, and most are rare.
CREATE TABLE hits AS
WITH numbers AS (SELECT i, list_transform(range(16), lambda n: (hash(i * 16 + n) % 1000003)::BIGINT) AS r FROM range(60000) t(i))
SELECT (hash(i % 59000) >> 1)::BIGINT AS view_id,
  (hash(r[1] % (1 + r[2] % 9000)) >> 1)::BIGINT AS visitor,
  ((r[1] % (1 + r[2] % 9000)) * 7919 - 30000000)::INTEGER AS address,
  (r[3] % (1 + r[4] % 12))::INTEGER AS site,
  (r[5] % (1 + r[6] % 200))::INTEGER AS region,
  TIMESTAMP '2026-07-01' + to_seconds(i * 50 + r[7] % 500) AS seen,
  seen::DATE AS day,
  if(r[8] % 10 = 0, r[9] % 20, 0)::SMALLINT AS campaign,
  (r[9] % 6)::SMALLINT AS engine,
  if(r[10] % 3 = 0, 'phrase ' || r[11] % (1 + r[12] % 4000), '') AS phrase,
  (r[12] % 5)::SMALLINT AS maker,
  if(r[13] % 4 = 0, 'model ' || r[14] % 30, '') AS phone,
  if(r[14] % 50 = 0, '', 'https://' || ['shop', 'www.search', 'news', 'почта'][1 + r[14] % 4] || '.example/' || r[15] % (1 + r[16] % 5000)) AS url,
  if(r[15] % 3 = 0, '', 'http://' || ['', 'www.'][1 + r[3] % 2] || 'from' || r[4] % 40 || '.example/' || r[5] % 300) AS referrer,
  if(r[16] % 20 = 0, '', ['Search ', 'Offer ', 'Новости '][1 + r[6] % 3] || r[15] % (1 + r[16] % 3000)) AS title,
  (hash(url) >> 1)::BIGINT AS url_hash,
  (r[7] % 7 - 1)::SMALLINT AS channel,
  (800 + r[8] % 30 * 40)::SMALLINT AS width,
  (600 + r[10] % 20 * 30)::SMALLINT AS height,
  (r[11] % 8 = 0)::SMALLINT AS reload,
  (r[13] % 3 = 0)::SMALLINT AS link
FROM numbers;
SELECT count(*) FROM hits;
SELECT count(*) FROM hits WHERE campaign <> 0;
SELECT sum(campaign), count(*), avg(width) FROM hits;
SELECT avg(visitor) FROM hits;
SELECT count(DISTINCT visitor) FROM hits;
SELECT count(DISTINCT phrase) FROM hits;
SELECT min(day), max(day) FROM hits;
SELECT campaign, count(*) FROM hits WHERE campaign <> 0 GROUP BY campaign ORDER BY count(*) DESC;
SELECT region, count(DISTINCT visitor) AS people FROM hits GROUP BY region ORDER BY people DESC LIMIT 12;
SELECT region, sum(campaign), count(*) AS n, avg(width), count(DISTINCT visitor) FROM hits GROUP BY region ORDER BY n DESC LIMIT 12;
SELECT phone, count(DISTINCT visitor) AS people FROM hits WHERE phone <> '' GROUP BY phone ORDER BY people DESC LIMIT 12;
SELECT maker, phone, count(DISTINCT visitor) AS people FROM hits WHERE phone <> '' GROUP BY maker, phone ORDER BY people DESC LIMIT 12;
SELECT phrase, count(*) AS n FROM hits WHERE phrase <> '' GROUP BY phrase ORDER BY n DESC LIMIT 12;
SELECT phrase, count(DISTINCT visitor) AS people FROM hits WHERE phrase <> '' GROUP BY phrase ORDER BY people DESC LIMIT 12;
SELECT engine, phrase, count(*) AS n FROM hits WHERE phrase <> '' GROUP BY engine, phrase ORDER BY n DESC LIMIT 12;
SELECT visitor, count(*) FROM hits GROUP BY visitor ORDER BY count(*) DESC LIMIT 12;
SELECT visitor, phrase, count(*) FROM hits GROUP BY visitor, phrase ORDER BY count(*) DESC LIMIT 12;
SELECT visitor, phrase, count(*) FROM hits GROUP BY visitor, phrase LIMIT 12;
SELECT visitor, extract(minute FROM seen) AS m, phrase, count(*) FROM hits GROUP BY visitor, m, phrase ORDER BY count(*) DESC LIMIT 12;
SELECT visitor FROM hits WHERE visitor = (hash(7::BIGINT) >> 1)::BIGINT;
SELECT count(*) FROM hits WHERE url LIKE '%search%';
SELECT phrase, min(url), count(*) AS n FROM hits WHERE url LIKE '%search%' AND phrase <> '' GROUP BY phrase ORDER BY n DESC LIMIT 12;
SELECT phrase, min(url), min(title), count(*) AS n, count(DISTINCT visitor) FROM hits
  WHERE title LIKE '%Search%' AND url NOT LIKE '%.search.%' AND phrase <> '' GROUP BY phrase ORDER BY n DESC LIMIT 12;
SELECT * FROM hits WHERE url LIKE '%search%' ORDER BY seen LIMIT 12;
SELECT phrase FROM hits WHERE phrase <> '' ORDER BY seen LIMIT 12;
SELECT phrase FROM hits WHERE phrase <> '' ORDER BY phrase LIMIT 12;
SELECT phrase FROM hits WHERE phrase <> '' ORDER BY seen, phrase LIMIT 12;
SELECT site, avg(strlen(url)) AS size, count(*) AS n FROM hits WHERE url <> '' GROUP BY site HAVING count(*) > 1000 ORDER BY size DESC LIMIT 20;
SELECT regexp_replace(referrer, '^http://(www\.)?([^/]*).*', '\2') AS host, avg(strlen(referrer)) AS size, count(*) AS n, min(referrer) FROM hits
  WHERE referrer <> '' GROUP BY host HAVING count(*) > 980 ORDER BY size DESC LIMIT 20;
SELECT sum(width), sum(width + 1), sum(width + 2), sum(width + 3), sum(width + 4), sum(width + 5), sum(width + 6), sum(width + 7), sum(width + 8), sum(width
  + 9), sum(width + 10), sum(width + 11), sum(width + 12), sum(width + 13), sum(width + 14), sum(width + 15), sum(width + 16), sum(width + 17),
  sum(width + 18), sum(width + 19), sum(width + 20), sum(width + 21), sum(width + 22), sum(width + 23), sum(width + 24), sum(width + 25), sum(width +
  26), sum(width + 27), sum(width + 28), sum(width + 29), sum(width + 30), sum(width + 31), sum(width + 32), sum(width + 33), sum(width + 34),
  sum(width + 35), sum(width + 36), sum(width + 37), sum(width + 38), sum(width + 39), sum(width + 40), sum(width + 41), sum(width + 42), sum(width +
  43), sum(width + 44), sum(width + 45), sum(width + 46), sum(width + 47), sum(width + 48), sum(width + 49), sum(width + 50), sum(width + 51),
  sum(width + 52), sum(width + 53), sum(width + 54), sum(width + 55), sum(width + 56), sum(width + 57), sum(width + 58), sum(width + 59), sum(width +
  60), sum(width + 61), sum(width + 62), sum(width + 63), sum(width + 64), sum(width + 65), sum(width + 66), sum(width + 67), sum(width + 68),
  sum(width + 69), sum(width + 70), sum(width + 71), sum(width + 72), sum(width + 73), sum(width + 74), sum(width + 75), sum(width + 76), sum(width +
  77), sum(width + 78), sum(width + 79), sum(width + 80), sum(width + 81), sum(width + 82), sum(width + 83), sum(width + 84), sum(width + 85),
  sum(width + 86), sum(width + 87), sum(width + 88), sum(width + 89) FROM hits;
SELECT engine, address, count(*) AS n, sum(reload), avg(width) FROM hits WHERE phrase <> '' GROUP BY engine, address ORDER BY n DESC LIMIT 12;
SELECT view_id, address, count(*) AS n, sum(reload), avg(width) FROM hits WHERE phrase <> '' GROUP BY view_id, address ORDER BY n DESC LIMIT 12;
SELECT view_id, address, count(*) AS n, sum(reload), avg(width) FROM hits GROUP BY view_id, address ORDER BY n DESC LIMIT 12;
SELECT url, count(*) AS n FROM hits GROUP BY url ORDER BY n DESC LIMIT 12;
SELECT 1, url, count(*) AS n FROM hits GROUP BY 1, url ORDER BY n DESC LIMIT 12;
SELECT address, address + 1, address + 2, address + 3, count(*) AS n FROM hits
  GROUP BY address, address + 1, address + 2, address + 3 ORDER BY n DESC LIMIT 12;
SELECT url, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND reload = 0 AND url <> '' GROUP BY url ORDER BY n DESC LIMIT 12;
SELECT title, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND reload = 0 AND title <> '' GROUP BY title ORDER BY n DESC LIMIT 12;
SELECT url, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND reload = 0 AND link <> 0 GROUP BY url ORDER BY n DESC LIMIT 12 OFFSET 500;
SELECT channel, engine, campaign, CASE WHEN engine = 0 AND campaign = 0 THEN referrer ELSE '' END AS origin, url AS target, count(*) AS n FROM hits
  WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND reload = 0 GROUP BY channel, engine, campaign, origin, target ORDER BY n DESC LIMIT 12 OFFSET 500;
SELECT url_hash, day, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND channel IN (-1, 4) AND region = 0
  GROUP BY url_hash, day ORDER BY n DESC LIMIT 12 OFFSET 30;
SELECT width, height, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-01' AND '2026-07-31' AND reload = 0 AND url_hash = (hash('') >> 1)::BIGINT
  GROUP BY width, height ORDER BY n DESC LIMIT 12 OFFSET 30;
SELECT date_trunc('minute', seen) AS m, count(*) AS n FROM hits WHERE site = 1 AND day BETWEEN '2026-07-14' AND '2026-07-15' AND reload = 0
  GROUP BY date_trunc('minute', seen) ORDER BY date_trunc('minute', seen) LIMIT 12 OFFSET 200;
