-- Nexmark's queries, in our own wording. Each begins with a line that has its name and a rule:
--
--   rows           a stream gives the same rows as a job that ends
--   totals N       so do the last rows for each value of the first N columns
--   files          so do the files, with --partition-by day
--   refused TEXT   a stream is refused with this text
--
-- A query after "-- plain" gives the same answer without Millrace's own functions.
CREATE VIEW person AS SELECT id, name, region, ts FROM input WHERE kind = 'person';
CREATE VIEW auction AS SELECT id, person AS seller, category, ts, ts + INTERVAL '20 s' AS expires FROM input WHERE kind = 'auction';
CREATE VIEW bid AS SELECT id AS auction, person AS bidder, price, channel, url, ts FROM input WHERE kind = 'bid';

-- q0: rows
FROM bid

-- q1: rows
SELECT * REPLACE (price * 0.908 AS price) FROM bid

-- q2: rows
SELECT auction, price FROM bid WHERE auction % 7 = 0

-- q3: refused joined only with tables
SELECT name, auction.id FROM auction JOIN person ON seller = person.id WHERE category = 1 AND region IN ('r1', 'r2')

-- q4: refused joined only with tables
SELECT category, avg(best) FROM (
  SELECT category, max(price) AS best FROM auction a JOIN bid b ON a.id = b.auction AND b.ts BETWEEN a.ts AND expires GROUP BY a.id, category
) GROUP BY category

-- q5: rows
SELECT time_buckets(INTERVAL '10 s', INTERVAL '2 s', ts) AS start, auction, count(*) AS bids
FROM bid GROUP BY start, auction QUALIFY bids = max(bids) OVER (PARTITION BY start)
-- plain
SELECT start, auction, count(*) AS bids
FROM bid JOIN range(TIMESTAMP '2020-01-01 23:00', TIMESTAMP '2020-01-02 01:00', INTERVAL '2 s') w(start) ON ts >= start AND ts < start + INTERVAL '10 s'
GROUP BY start, auction QUALIFY bids = max(bids) OVER (PARTITION BY start)

-- q6: refused joined only with tables
SELECT seller, avg(max(price)) OVER (PARTITION BY seller ORDER BY expires ROWS 9 PRECEDING)
FROM auction a JOIN bid b ON a.id = b.auction AND b.ts BETWEEN a.ts AND expires GROUP BY a.id, seller, expires

-- q7: rows
FROM bid QUALIFY price = max(price) OVER (PARTITION BY time_bucket(INTERVAL '10 s', ts))

-- q8: rows
SELECT time_bucket(INTERVAL '10 s', ts) AS start, person, max(name) FILTER (kind = 'person') AS name
FROM input GROUP BY start, person HAVING bool_or(kind = 'person') AND bool_or(kind = 'auction')
-- plain
SELECT DISTINCT time_bucket(INTERVAL '10 s', p.ts) AS start, p.id AS person, name
FROM person p JOIN auction a ON p.id = seller AND time_bucket(INTERVAL '10 s', p.ts) = time_bucket(INTERVAL '10 s', a.ts)

-- q9: refused joined only with tables
FROM auction a JOIN bid b ON a.id = b.auction AND b.ts BETWEEN a.ts AND expires QUALIFY row_number() OVER (PARTITION BY a.id ORDER BY price DESC, b.ts) = 1

-- q10: files
SELECT *, strftime(ts, '%Y-%m-%d') AS day FROM bid

-- q11: rows
SELECT bidder, session_start(INTERVAL '10 s', ts) AS start, max(ts) + INTERVAL '10 s' AS stop, count(*) AS bids FROM bid GROUP BY ALL
-- plain
WITH firsts AS (SELECT bidder, ts AS start FROM bid a ANTI JOIN bid b ON a.bidder = b.bidder AND b.ts < a.ts AND b.ts > a.ts - INTERVAL '10 s')
SELECT bid.bidder, start, max(ts) + INTERVAL '10 s' AS stop, count(*) AS bids
FROM bid ASOF JOIN firsts ON bid.bidder = firsts.bidder AND ts >= start GROUP BY ALL

-- q12: totals 1
-- The window is long, so that both jobs run in the same one.
SELECT bidder, time_bucket(INTERVAL '1000 years', arrived) AS start, count(*) AS bids
FROM (SELECT bidder, uuid_extract_timestamp(uuidv7()) AS arrived FROM bid) GROUP BY bidder, start

-- q13: rows
SELECT bid.*, label FROM bid JOIN 'labels.csv' ON auction % 3 = number

-- q14: rows
SELECT auction, bidder, price * 0.908 AS euros, if(hour(ts) BETWEEN 8 AND 18, 'day', 'night') AS shift, len(url) - len(replace(url, 'c', '')) AS cs
FROM bid WHERE euros BETWEEN 10 AND 50

-- q15: rows
SELECT date_trunc('day', ts) AS day, count(*) AS bids, count(*) FILTER (price < 30) AS cheap,
  count(DISTINCT bidder) AS bidders, count(DISTINCT bidder) FILTER (price < 30) AS thrifty, count(DISTINCT auction) AS auctions
FROM bid GROUP BY day

-- q16: rows
SELECT channel, date_trunc('day', ts) AS day, max(strftime(ts, '%H:%M')) AS latest, count(*) AS bids,
  count(DISTINCT bidder) AS bidders, count(DISTINCT auction) FILTER (price < 30) AS cheap_auctions
FROM bid GROUP BY channel, day

-- q17: totals 2
SELECT auction, ts::DATE AS day, count(*) AS bids, count(*) FILTER (price < 30) AS cheap, min(price), max(price), round(avg(price), 6), sum(price)
FROM bid GROUP BY auction, day

-- q18: totals 2
SELECT bidder, auction, arg_max(price, ts) AS price, max(ts) AS latest FROM bid GROUP BY bidder, auction
-- plain
SELECT bidder, auction, price, ts AS latest FROM bid QUALIFY row_number() OVER (PARTITION BY bidder, auction ORDER BY ts DESC) = 1

-- q19: refused put a window into PARTITION BY
FROM bid QUALIFY row_number() OVER (PARTITION BY auction ORDER BY price DESC) <= 10

-- q20: refused joined only with tables
FROM bid JOIN auction a ON bid.auction = a.id WHERE category = 1

-- q21: rows
SELECT auction, bidder, CASE channel WHEN 'c0' THEN 'app' WHEN 'c1' THEN 'mail' ELSE regexp_extract(url, 'channel=(\w+)', 1) END AS origin FROM bid

-- q22: rows
SELECT auction, split_part(url, '/', 4) AS section, split_part(url, '/', 5) AS shelf FROM bid
