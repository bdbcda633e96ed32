package lakehouse

import (
	"context"
	"fmt"
	"path"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which existing files a commit removes from the table. There are three reasons to remove files:
//
//   - The job overwrites the table, or the partitions that it writes to.
//   - An incremental job keeps running totals, and the new totals replace those of its last run.
//   - A retry has recomputed the job's whole result, which replaces the result of the earlier tries.
//
// In the last two cases, the job recognizes its own files by their names. If another writer has compacted these files
// or deleted rows from them, the old rows can't be removed exactly, so the job fails rather than duplicate them.

// selectFilesToReplace finds the existing files that the commit replaces, and records them in c.
func (t *TableSink) selectFilesToReplace(ctx context.Context, c *lake.Change) (err error) {
	mode := sink.EffectiveIfExists(t.job)
	repair := t.job.GetRepairMode()
	overwritesPartitions := mode == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS

	switch {
	case mode == pb.IfExists_IF_EXISTS_OVERWRITE:
		return t.setOverwriteScope(ctx, c, lake.ReplacesAll)
	case overwritesPartitions && repair == workpb.RepairMode_REPAIR_MODE_UNSPECIFIED:
		return t.setOverwriteScope(ctx, c, lake.ReplacesPartitions)
	case t.bookmarkDraft().GetReplacesResult() && t.bookmarkDraft().GetFound() != nil:
		c.RemovedFiles, err = t.listRunningTotalFiles(ctx, c.BaseSnapshot)
	case repair == workpb.RepairMode_REPAIR_MODE_REPLACE:
		c.RemovedFiles, err = t.listFilesReplacedByRetry(ctx, c.BaseSnapshot)
	}

	if err == nil && overwritesPartitions {
		err = t.checkNoForeignPartitions(ctx, c)
	}
	return err
}

// setOverwriteScope makes c replace the given part of the table, based on the snapshot that the planner saw. The
// commit then fails if another writer has changed that part since planning.
func (t *TableSink) setOverwriteScope(ctx context.Context, c *lake.Change, scope lake.ReplaceScope) (err error) {
	c.ReplaceScope = scope
	if t.plannedTable.GetId() == "" {
		c.BaseSnapshot = nil
	} else if c.BaseSnapshot.Version != t.plannedTable.GetVersion() {
		c.BaseSnapshot, err = t.tableLog.Snapshot(ctx, lake.SnapshotSelector{Version: new(t.plannedTable.GetVersion())})
	}
	return err
}

// splitFilesByOwner divides a snapshot's files into two groups: files written by one of the owners (see
// sink.IsFileWrittenBy), and all other files. The snapshot may be nil.
func (t *TableSink) splitFilesByOwner(ctx context.Context, s *lake.Snapshot, owners []string) (own, others []*lake.DataFile, _ error) {
	if s == nil {
		return nil, nil, nil
	}
	for file, err := range t.tableLog.Files(ctx, s) {
		if err != nil {
			return nil, nil, err
		} else if slices.ContainsFunc(owners, func(owner string) bool { return sink.IsFileWrittenBy(file.Path, owner) }) {
			own = append(own, file)
		} else {
			others = append(others, file)
		}
	}
	return own, others, nil
}

// listRunningTotalFiles returns the files that hold the running totals of the job's bookmark. It fails if another
// writer has changed these files, because some of the totals may then have moved to other files.
func (t *TableSink) listRunningTotalFiles(ctx context.Context, s *lake.Snapshot) ([]*lake.DataFile, error) {
	written, err := t.readMarkerFileCount(ctx, t.plannedTable.GetFolder(), t.bookmarkDraft().GetFound())
	if err != nil {
		return nil, err
	}

	own, err := t.listUnchangedOwnFiles(ctx, s, t.bookmarkDraft().GetReplacedTags())
	if err != nil {
		return nil, err
	}
	if len(own) != written {
		return nil, processor.Fatal("the new totals must replace the earlier ones, but another writer has changed their files in the table %s, "+
			"as a compaction does: compute all totals again with --overwrite", t.folderOrURL)
	}
	return own, nil
}

// listUnchangedOwnFiles returns the snapshot's files that were written by one of the owners (see sink.IsFileWrittenBy),
// leaving out files that have deleted rows.
func (t *TableSink) listUnchangedOwnFiles(ctx context.Context, s *lake.Snapshot, owners []string) ([]*lake.DataFile, error) {
	own, _, err := t.splitFilesByOwner(ctx, s, owners)
	return slices.DeleteFunc(own, func(f *lake.DataFile) bool { return len(f.Deletes) > 0 }), err
}

// checkNoUnrecordedCommit fails if this job has already committed rows to the table without the coordinator's
// knowledge. It is called during planning.
func (t *TableSink) checkNoUnrecordedCommit(ctx context.Context) error {
	if t.job.GetSpec().GetIncremental() { // no check is needed, because the bookmark tracks the commits
		return nil
	}

	last, err := t.lastCommittedEpoch(ctx, t.writerName())
	if err != nil {
		return err
	}
	commitID := commitIDFromEpoch(last)
	isSameCommit := func(c *workpb.Commit) bool { return c.GetRetryNumber()+1 == commitID }
	if commitID == 0 || slices.ContainsFunc(t.job.GetEarlierCommits(), isSameCommit) {
		return nil
	}
	return processor.Fatal("the table %s has the rows of this job's last try, which was stopped after its commit: another try would double them", t.folderOrURL)
}

// earlierCommitNames returns the names of the job's earlier commits, and the total number of files that these commits
// wrote. Each file's name includes the name of its commit.
func (t *TableSink) earlierCommitNames() (owners []string, files int64) {
	for _, c := range t.job.GetEarlierCommits() {
		owners = append(owners, sink.CommitName(t.job.GetJobId(), c.GetRetryNumber()))
		files += c.GetFileCount()
	}
	return owners, files
}

// listFilesReplacedByRetry returns the files that a retry replaces. It fails unless the table has them as they were
// written.
func (t *TableSink) listFilesReplacedByRetry(ctx context.Context, s *lake.Snapshot) ([]*lake.DataFile, error) {
	owners, written := t.earlierCommitNames()
	if t.isIceberg() && written > 0 {
		return nil, processor.Fatal("this retry must replace the job's rows, because a step combines the records or unites their columns, "+
			"but Millrace only appends to Iceberg tables: delete the job's rows from %s, and run it again", t.folderOrURL)
	}

	own, err := t.listUnchangedOwnFiles(ctx, s, owners)
	if err != nil {
		return nil, err
	}
	if int64(len(own)) != written {
		return nil, t.unsafeRetryError(fmt.Sprintf("it has %d of the job's %d files unchanged", len(own), written))
	}
	return own, nil
}

// checkNoForeignPartitions fails if a retry would add rows to a partition in which all existing rows come from other
// writers. Those rows may be newer than the job. They may also be older rows that survived because the job
// dead-lettered all its records for the partition. The retry can't tell which.
func (t *TableSink) checkNoForeignPartitions(ctx context.Context, c *lake.Change) error {
	owners, _ := t.earlierCommitNames()
	own, others, err := t.splitFilesByOwner(ctx, c.BaseSnapshot, owners)
	if err != nil || t.bookmarkDraft() != nil {
		return err
	}

	foreign := map[string]bool{}
	for _, file := range others {
		foreign[partitionKey(c, file)] = true
	}
	for _, file := range own {
		delete(foreign, partitionKey(c, file))
	}

	for _, file := range c.AddedFiles {
		if foreign[partitionKey(c, file)] {
			return t.unsafeRetryError("another writer's rows fill the partition " + path.Base(path.Dir(file.Path)))
		}
	}
	return nil
}

func (t *TableSink) unsafeRetryError(change string) error {
	return processor.InputMissing("the table %s is not as the job has left it (%s), so a retry could double rows or bring old ones back: "+
		"run the job again, or only the records that were sent to the dead letters", t.folderOrURL, change)
}
