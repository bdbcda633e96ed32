-- A column of each type, with its limits and NULL.
CREATE TYPE mood AS ENUM ('sad', 'ok');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE TABLE types (
  id int, flag bool, small smallint, big bigint, single real, double float8, price numeric(10, 2), wide numeric(38, 19),
  hundreds numeric(5, -2), tiny numeric(2, 5), free numeric, wider numeric(50, 1), words text, short varchar(5), padded char(4), bytes bytea,
  day date, clock time, zoned_clock timetz, moment timestamp, instant timestamptz, span interval, uid uuid, doc json, bdoc jsonb,
  numbers int[], grid int[][], texts text[], prices numeric(6, 3)[], instants timestamptz[], uids uuid[], bdocs jsonb[], moods mood[],
  feeling mood, address inet, period tstzrange, place point, cash money, bits varbit, markup xml, couple pair, amount positive);
INSERT INTO types (id) VALUES (0);
INSERT INTO types VALUES
 (1, true, 32767, 9223372036854775807, 3.4028235e38, 1.7976931348623157e308, 99999999.99, 9999999999999999999.9999999999999999999,
  9999900, 0.00099, 1e-30, 1e45, E'a\\b\t"c"\n😀', 'é', 'ab', '\x00ff',
  '9999-12-31', '23:59:59.999999', '12:00:01.5+05:45', '2026-03-29 02:30:00.000001', '2026-10-25 00:30:00.123456+00', '1 year 2 mons 3 days 04:05:06.007',
  'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '{"b": 1,  "a": [1.10]}', '{"n": 12345678901234567890.10, "s": "é"}',
  '{1,NULL,3}', '{{1,2},{3,NULL}}', '{"a,b","NULL",NULL,""}', '{-1.5,0.001}', '{"2026-01-01 00:00+01"}', '{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}', '{"{\"a\": 1}"}', '{sad,ok}',
  'ok', '10.0.0.1', '[2026-01-01,2026-02-01)', '(1.5,2)', 12.34, '101', '<a>b</a>', '(,x)', 7),
 (2, false, -32768, -9223372036854775808, 'NaN', '-Infinity', -0.01, -0.0000000000000000001,
  -100, -0.00001, 'NaN', -0.5, '', '', '', '',
  '0044-03-15 BC', '24:00', '00:00-12', '0001-01-01 00:00', '1883-01-01 00:00+00', '0',
  '00000000-0000-0000-0000-000000000000', 'null', '"text"',
  '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}',
  'sad', '::1/64', 'empty', '(0,0)', -1, '', '', '(,)', 1);
INSERT INTO types (id, single, double, price, wide, day, moment, instant) VALUES
 (3, '-0', 5e-324, 0, 10000, 'infinity', 'infinity', 'infinity'),
 (4, 0.1, 0.1, 10000, 0.0001, '-infinity', '-infinity', '-infinity');
