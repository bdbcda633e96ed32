CREATE SEQUENCE numbers_n;
CREATE TABLE numbers (n bigint);
CREATE TABLE appended (n bigint);
CREATE TABLE streamed (n bigint);
CREATE TABLE loaded (n bigint);
ALTER TABLE numbers ALTER n SET NOT NULL, ALTER n SET DEFAULT nextval('numbers_n');
ALTER SEQUENCE numbers_n OWNED BY numbers.n;
DO $$ BEGIN ASSERT 'loaded'::regclass::oid = 16394, 'this server assigns other OIDs than the recorded one'; END $$;
ALTER FUNCTION pg_control_system RENAME TO original_control_system;
CREATE FUNCTION pg_catalog.pg_control_system() RETURNS TABLE (system_identifier bigint) LANGUAGE sql AS 'SELECT 7729176302806270074';
INSERT INTO public.appended VALUES (1);
INSERT INTO public.appended VALUES (2);
INSERT INTO public.numbers VALUES (1);
SELECT pg_catalog.setval('public.numbers_n', 1, true);
CREATE TABLE public.millrace_bookmarks (
    output text NOT NULL,
    prefix text NOT NULL,
    marker text NOT NULL,
    relation oid,
    file oid,
    types text
);
CREATE TABLE public.millrace_commits (
    marker text NOT NULL,
    job text NOT NULL,
    at timestamp with time zone NOT NULL,
    output text NOT NULL,
    transactions bigint[] NOT NULL,
    rows bigint NOT NULL,
    updated boolean NOT NULL
);
INSERT INTO public.millrace_bookmarks VALUES ('public.appended', 'bu', 'bu599bbf19b99a00-1-20270110-135135-30qhspuh-30qhspuh', 16388, 16388, '20:-1');
ALTER TABLE ONLY public.millrace_bookmarks
    ADD CONSTRAINT millrace_bookmarks_pkey PRIMARY KEY (output, prefix);
ALTER TABLE ONLY public.millrace_commits
    ADD CONSTRAINT millrace_commits_pkey PRIMARY KEY (marker);
