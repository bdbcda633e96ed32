package delta

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"strconv"
)

// Undone implements lake.Committer. It follows the restores from the latest version back to the writer's commit.
func (t *Table) Undone(ctx context.Context, writer string) (bool, error) {
	s, err := t.currentOrEmpty(ctx)
	if err != nil || s.txns[writer] == nil {
		return false, err
	}
	isOwn := func(a action) bool { return a.Txn != nil && a.Txn.Writer == writer }
	kept := s.version // the restores so far have undone the versions after this one
	for commits, next := s.commits, s.checkpoint.version; ; {
		for _, c := range slices.Backward(commits) {
			if slices.ContainsFunc(c.actions, isOwn) {
				return c.version > kept, nil
			} else if c.version <= kept && c.info.Operation == "RESTORE" {
				kept = c.restoredVersion()
			}
		}
		if next < 0 {
			return false, nil
		}
		if commits, err = t.commitsUpTo(ctx, next); err != nil || len(commits) == 0 {
			return false, err
		}
		next = commits[0].version - 1
	}
}

// restoredVersion returns the version that a RESTORE has brought back; -1 if it has named a time.
func (c *commit) restoredVersion() int64 {
	switch version := member[any](c.info.Parameters, "version").(type) {
	case float64:
		return int64(version)
	case string:
		if n, err := strconv.ParseInt(version, 10, 64); err == nil {
			return n
		}
	}
	return -1
}

// commitsUpTo returns some commits that end with a version; none if the log was cleaned up to it.
func (t *Table) commitsUpTo(ctx context.Context, last int64) ([]*commit, error) {
	for _, first := range []int64{max(last+1-parallelReads, 0), last} {
		if _, err := t.read(ctx, commitName(first)); !errors.Is(err, fs.ErrNotExist) {
			return t.readCommits(ctx, first-1, last)
		}
	}
	return nil, nil
}
