package postgres

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"

	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/jobspec"
)

// Stream is the sink.Sink for a table. It writes the rows of an epoch and its mark in one transaction.
type Stream struct {
	session
	sink.Rejects
	job    string
	owner  string // the job's only permitted writer
	proven bool   // the database has accepted a row or a commit of this job
	base   []byte // of the mark in the database

	existing    []column // of the table; nil before the first write
	refusesNull bool     // see refusesNullKeys
}

// NewStream returns the sink of the stream whose first job has the given ID.
func NewStream(rules *network.Rules, to *pb.PostgresSink, job string) *Stream {
	return &Stream{session: session{to: jobspec.ResolvePostgres(to), rules: rules}, job: job}
}

// Last returns the last mark.
func (s *Stream) Last(ctx context.Context) ([]byte, error) {
	if err := s.connect(ctx); err != nil {
		return nil, err
	}
	return s.readMark(ctx)
}

// baseSuffix follows the job's name in the row that holds the base of its mark.
const baseSuffix = "/base"

func (s *Stream) readMark(ctx context.Context) ([]byte, error) {
	var head, base string
	err := s.conn.QueryRow(ctx, `SELECT mark, coalesce((SELECT mark FROM millrace_progress WHERE job = $2), '')
		FROM millrace_progress WHERE job = $1`, s.job, s.job+baseSuffix).Scan(&head, &base)
	if errors.Is(err, pgx.ErrNoRows) || hasCode(err, "42P01") { // the table doesn't exist yet
		return nil, nil
	}
	if err != nil {
		return nil, describe("read the sink's progress", err)
	}
	s.base, s.proven = []byte(base), head != ""
	return sink.JoinMark([]byte(head), s.base), nil
}

// Fence fences the job's earlier writers, and returns the last mark.
func (s *Stream) Fence(ctx context.Context) ([]byte, error) {
	if err := s.connect(ctx); err != nil {
		return nil, err
	}
	const table = `CREATE TABLE IF NOT EXISTS millrace_progress (job text PRIMARY KEY, owner text NOT NULL, mark text NOT NULL, at timestamptz NOT NULL)`
	if _, err := s.conn.Exec(ctx, table); err != nil && !hasCode(err, "23505", "42P07") { // another job may create it at the same time
		return nil, describe("make the table millrace_progress", err)
	}
	s.owner = rand.Text()
	_, err := s.conn.Exec(ctx, `INSERT INTO millrace_progress VALUES ($1, $2, '', now())
		ON CONFLICT (job) DO UPDATE SET owner = excluded.owner`, s.job, s.owner)
	if err != nil {
		return nil, describe("begin to write to PostgreSQL", err)
	}
	return s.readMark(ctx)
}

// Commit writes an epoch.
func (s *Stream) Commit(ctx context.Context, r *sink.Results, mark []byte) error {
	if len(r.Text) > 0 {
		return processor.Fatal(needsColumns)
	}
	// A deferred constraint would fail the commit, when the row can't be set aside any more.
	tx, err := s.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "BEGIN; SET CONSTRAINTS ALL IMMEDIATE"})
	if err != nil {
		return describe("write to PostgreSQL", err)
	}
	defer tx.Rollback(context.WithoutCancel(ctx)) //nolint:errcheck // the transaction or the connection has ended
	head, base := sink.SplitMark(mark)
	owned, err := tx.Exec(ctx, `UPDATE millrace_progress SET mark = $3, at = now() WHERE job = $1 AND owner = $2`, s.job, s.owner, string(head))
	switch {
	case err != nil:
		return describe("write to PostgreSQL", err)
	case owned.RowsAffected() == 0:
		return errors.New("another worker has taken over this job's writes to PostgreSQL")
	}
	if !bytes.Equal(base, s.base) {
		const upsert = `INSERT INTO millrace_progress VALUES ($1, '', $2, now()) ON CONFLICT (job) DO UPDATE SET mark = excluded.mark, at = now()`
		if _, err := tx.Exec(ctx, upsert, s.job+baseSuffix, string(base)); err != nil {
			return describe("write to PostgreSQL", err)
		}
	}
	if err := s.write(ctx, tx, r.Records); err != nil {
		return describe("write to the table "+s.to.GetTable(), err)
	}
	if err := tx.Commit(ctx); err != nil {
		return describe("write to PostgreSQL", err)
	}
	s.base, s.proven = base, true
	return nil
}
