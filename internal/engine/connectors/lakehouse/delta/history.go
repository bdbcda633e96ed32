package delta

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"strconv"
)

// This file searches the log for what other programs have done to a writer's rows since its last commit. The writer's
// epoch survives a RESTORE or a DELETE, so without this search, an incremental job or a stream would assume that its
// earlier rows are still there.
//
// The search goes backwards from the latest version. For example, if version 9 restores version 5, then versions 6 to 8
// are undone, and so is any RESTORE among them.

// WasRolledBack implements lake.WritableTable. It walks back from the latest version to the writer's commit, and tracks
// the RESTORE commits on the way.
func (t *Table) WasRolledBack(ctx context.Context, writer string) (bool, error) {
	s, err := t.loadLatestOrEmpty(ctx)
	if err != nil || s.txnsByWriter[writer] == nil {
		return false, err
	}

	lastKeptVersion := s.version // the restores seen so far have undone all versions after this one
	own, err := t.walkBackToWriterCommit(ctx, s, writer, func(c *commit) {
		if c.version <= lastKeptVersion && c.info.Operation == "RESTORE" {
			lastKeptVersion = c.restoredVersion()
		}
	})
	return own != nil && own.version > lastKeptVersion, err
}

// WereAllFilesReplaced implements lake.WritableTable. It counts files: after a commit that removes all files, the table
// has only that commit's files, plus the net gain of later commits. It ignores restores and the commits that they undo.
func (t *Table) WereAllFilesReplaced(ctx context.Context, writer string) (bool, error) {
	s, err := t.loadLatestOrEmpty(ctx)
	if err != nil || s.txnsByWriter[writer] == nil {
		return false, err
	}

	netAddedFiles := 0           // the files that the commits seen so far have added, minus those that they have removed
	maxFilesIfReplaced := -1     // the most files that the table can have now if a commit has replaced all of them
	lastKeptVersion := s.version // the restores seen so far have undone all versions after this one
	_, err = t.walkBackToWriterCommit(ctx, s, writer, func(c *commit) {
		adds, removes := c.countAddsAndRemoves()
		// An update of a small table rewrites all files too, and so does a job of Millrace that reads its output.
		isUpdate := slices.Contains([]any{"UPDATE", "MERGE", "DELETE"}, c.info.Operation) || c.info.EngineInfo == millraceEngineInfo
		switch {
		case c.version > lastKeptVersion: // undone by a later restore
		case c.info.Operation == "RESTORE":
			lastKeptVersion = c.restoredVersion()
		case c.updatesOrDeletesRows() && (adds == 0 || !isUpdate):
			maxFilesIfReplaced = max(maxFilesIfReplaced, netAddedFiles+adds)
		}
		netAddedFiles += adds - removes
	})

	if err != nil || maxFilesIfReplaced < 0 {
		return false, err
	}
	live, _, err := t.replayFileActions(ctx, s, "add")
	return len(live) <= maxFilesIfReplaced, err
}

func (c *commit) countAddsAndRemoves() (adds, removes int) {
	for _, a := range c.actions {
		if a.Add != nil {
			adds++
		} else if a.Remove != nil {
			removes++
		}
	}
	return adds, removes
}

// walkBackToWriterCommit visits the commits from state s back to a writer's last commit, which it returns without a
// visit. It returns nil if the log no longer has that commit.
func (t *Table) walkBackToWriterCommit(ctx context.Context, s *tableState, writer string, visit func(*commit)) (_ *commit, err error) {
	isOwn := func(a action) bool { return a.Txn != nil && a.Txn.WriterName == writer }
	// Visit the commits in memory first, and then read the older ones in groups.
	for commits, next := s.commitsSinceCheckpoint, s.checkpoint.version; ; {
		for _, c := range slices.Backward(commits) {
			if slices.ContainsFunc(c.actions, isOwn) {
				return c, nil
			}
			visit(c)
		}
		if next < 0 {
			return nil, nil
		}
		if commits, err = t.readCommitsEndingAt(ctx, next); err != nil || len(commits) == 0 {
			return nil, err
		}
		next = commits[0].version - 1
	}
}

// restoredVersion returns the version that a RESTORE has brought back. It returns -1 if the RESTORE gave a time
// instead of a version.
func (c *commit) restoredVersion() int64 {
	switch version := jsonMember[any](c.info.OperationParameters, "version").(type) {
	case float64:
		return int64(version)
	case string:
		if n, err := strconv.ParseInt(version, 10, 64); err == nil {
			return n
		}
	}
	return -1
}

// readCommitsEndingAt returns a few consecutive commits, the last of which has the given version. It returns no commits
// if log cleanup has deleted that version.
func (t *Table) readCommitsEndingAt(ctx context.Context, last int64) ([]*commit, error) {
	// Try a full group first. If its oldest commit has been cleaned up, fall back to a single commit.
	for _, first := range []int64{max(last+1-maxParallelCommitReads, 0), last} {
		if _, err := t.readLogFile(ctx, commitFileName(first)); !errors.Is(err, fs.ErrNotExist) {
			return t.readCommits(ctx, first-1, last)
		}
	}
	return nil, nil
}
