package tables

import (
	"context"
	"fmt"
	"path"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// chooseReplaced finds the existing files that the commit replaces, and records them in c.
func (t *Table) chooseReplaced(ctx context.Context, c *lake.Change) (err error) {
	mode := sink.ModeOf(t.job)
	repair := t.job.GetRepairMode()
	ofPartitions := mode == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
	switch {
	case mode == pb.IfExists_IF_EXISTS_OVERWRITE:
		return t.replacePlanned(ctx, c, lake.ReplacesAll)
	case ofPartitions && repair == workpb.RepairMode_REPAIR_MODE_UNSPECIFIED:
		return t.replacePlanned(ctx, c, lake.ReplacesPartitions)
	case t.draft().GetReplacesResult() && t.draft().GetFound() != nil:
		c.Remove, err = t.earlierTotals(ctx, c.Base)
	case repair == workpb.RepairMode_REPAIR_MODE_REPLACE:
		c.Remove, err = t.earlierFiles(ctx, c.Base)
	}
	if err == nil && ofPartitions {
		err = t.checkPartitionsAreOwn(ctx, c)
	}
	return err
}

// replacePlanned makes c replace the given part of the table, based on the snapshot that the planner saw. The
// commit then fails if another writer has changed that part since planning.
func (t *Table) replacePlanned(ctx context.Context, c *lake.Change, part lake.Replaces) (err error) {
	c.Replaces = part
	if t.planned.GetId() == "" {
		c.Base = nil
	} else if c.Base.Version != t.planned.GetVersion() {
		c.Base, err = t.log.Snapshot(ctx, lake.At{Version: new(t.planned.GetVersion())})
	}
	return err
}

// split divides a snapshot's files into two groups: files written by one of the owners (see sink.IsPartOf), and
// all other files. The snapshot may be nil.
func (t *Table) split(ctx context.Context, s *lake.Snapshot, owners []string) (own, others []*lake.File, _ error) {
	if s == nil {
		return nil, nil, nil
	}
	for file, err := range t.log.Files(ctx, s) {
		if err != nil {
			return nil, nil, err
		} else if slices.ContainsFunc(owners, func(owner string) bool { return sink.IsPartOf(file.Path, owner) }) {
			own = append(own, file)
		} else {
			others = append(others, file)
		}
	}
	return own, others, nil
}

// earlierTotals returns the files that hold the running totals of the job's bookmark. It fails if another writer
// has changed these files, because some of the totals may then have moved to other files.
func (t *Table) earlierTotals(ctx context.Context, s *lake.Snapshot) ([]*lake.File, error) {
	written, err := t.filesAt(ctx, t.planned.GetFolder(), t.draft().GetFound())
	if err != nil {
		return nil, err
	}
	own, err := t.unchanged(ctx, s, t.draft().GetReplacedTags())
	if err == nil && len(own) != written {
		err = processor.Fatal("the new totals must replace the earlier ones, but another writer has changed their files in the table %s, "+
			"as a compaction does: compute all totals again with --overwrite", t.name)
	}
	return own, err
}

// unchanged returns the snapshot's files that were written by one of the owners (see sink.IsPartOf), leaving out
// files that have deleted rows.
func (t *Table) unchanged(ctx context.Context, s *lake.Snapshot, owners []string) ([]*lake.File, error) {
	own, _, err := t.split(ctx, s, owners)
	return slices.DeleteFunc(own, func(f *lake.File) bool { return len(f.Deletes) > 0 }), err
}

// checkEarlierCommits fails if this job has already committed rows to the table without the coordinator's
// knowledge. It is called during planning.
func (t *Table) checkEarlierCommits(ctx context.Context) error {
	if t.job.GetSpec().GetIncremental() { // no check is needed, because the bookmark tracks the commits
		return nil
	}
	last, err := t.lastEpoch(ctx, t.writer())
	isKnown := func(c *workpb.Commit) bool { return c.GetRetryNumber()+1 == stampOf(last) }
	if err != nil || stampOf(last) == 0 || slices.ContainsFunc(t.job.GetEarlierCommits(), isKnown) {
		return err
	}
	return processor.Fatal("the table %s has the rows of this job's last try, which was stopped after its commit: another try would double them", t.name)
}

// commitNames returns the names of the job's earlier commits, and the total number of files that these commits
// wrote. Each file's name includes the name of its commit.
func (t *Table) commitNames() (owners []string, files int64) {
	for _, c := range t.job.GetEarlierCommits() {
		owners = append(owners, sink.CommitName(t.job.GetJobId(), c.GetRetryNumber()))
		files += c.GetFileCount()
	}
	return owners, files
}

// earlierFiles returns the files that a retry replaces. It fails unless the table has them as they were written.
func (t *Table) earlierFiles(ctx context.Context, s *lake.Snapshot) ([]*lake.File, error) {
	owners, written := t.commitNames()
	if t.isIceberg() && written > 0 {
		return nil, processor.Fatal("this retry must replace the job's rows, because a step combines the records or unites their columns, "+
			"but Millrace only appends to Iceberg tables: delete the job's rows from %s, and run it again", t.name)
	}
	own, err := t.unchanged(ctx, s, owners)
	if err == nil && int64(len(own)) != written {
		err = t.stale(fmt.Sprintf("it has %d of the job's %d files unchanged", len(own), written))
	}
	return own, err
}

// checkPartitionsAreOwn fails if a retry would add rows to a partition in which all existing rows come from other
// writers. Those rows may be newer than the job. They may also be older rows that survived because the job dead-lettered
// all its records for the partition. The retry can't tell which.
func (t *Table) checkPartitionsAreOwn(ctx context.Context, c *lake.Change) error {
	owners, _ := t.commitNames()
	own, others, err := t.split(ctx, c.Base, owners)
	if err != nil || t.draft() != nil {
		return err
	}
	foreign := map[string]bool{}
	for _, file := range others {
		foreign[partitionOf(c, file)] = true
	}
	for _, file := range own {
		delete(foreign, partitionOf(c, file))
	}
	for _, file := range c.Add {
		if foreign[partitionOf(c, file)] {
			return t.stale("another writer's rows fill the partition " + path.Base(path.Dir(file.Path)))
		}
	}
	return nil
}

func (t *Table) stale(change string) error {
	return processor.InputMissing("the table %s is not as the job has left it (%s), so a retry could double rows or bring old ones back: "+
		"run the job again, or only the records that were sent to the dead letters", t.name, change)
}
