package lakehouse

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lists a table for an incremental job. The job's bookmark stores the table's ID and the last version that
// was read, and the next run reads only the files that were appended since. That is correct only while the table just
// grows. So the listing fails if the table was replaced or restored, or if a commit has updated or deleted rows, unless
// the job's settings allow that kind of change.

// listAppendedFiles lists the files that were appended since the version that the last run has read.
func (src *tableSource) listAppendedFiles(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	lastRead := &workpb.LakeSnapshot{}
	loadErr := src.loadSnapshotOnce(ctx, r.TimeZone, r.PinnedSnapshots)
	positionErr := r.Increment.ReadLastPosition(lastRead)
	if err := cmp.Or(loadErr, positionErr); err != nil {
		return nil, err
	}

	// Decide which version to continue from. If after stays nil, the whole table is new.
	s := src.snapshot
	var after *int64
	switch isFirst := lastRead.GetFormat() == pb.Format_FORMAT_UNSPECIFIED; {
	case isAlsoJobOutput(s, r):
		return nil, processor.Fatal("%s is both the input and the output, so each run would read the rows of the last one: choose another output", src.Name)
	case !isFirst && lastRead.GetId() != s.TableID && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP):
		return nil, processor.FatalWithNote(note.OtherTable.New("name", src.Name))
	case !isFirst && lastRead.GetId() == s.TableID && lastRead.GetVersion() >= 0:
		after = new(lastRead.GetVersion())
	}

	files, changes, err := src.ListDataFiles(ctx, s, after)
	if err == nil && after != nil {
		err = checkVersionUnchanged(ctx, src.tableRef, lastRead.GetVersion(), lastRead.GetChecksum())
	}
	if after != nil && isFatal(err) {
		return nil, processor.FatalWithNote(note.NotOnlyAppended.New("problem", err.Error()))
	} else if err != nil {
		return nil, err
	}

	if len(changes) > 0 && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP) {
		return nil, processor.FatalWithNote(note.RowsChanged.New("problem", changes[0].Description))
	}
	src.warnSkippedCommits(r, changes)

	l, err := src.buildListing(files, after)
	if err != nil {
		return nil, err
	}
	next := &workpb.LakeSnapshot{Format: src.format, Id: s.TableID, Version: s.Version, Checksum: s.CommitChecksum}
	if !proto.Equal(next, lastRead) {
		l.NextPosition = next
	}
	if len(files) == 0 {
		l.NothingNewDetail = fmt.Sprintf("in %s up to version %d", src.Name, s.Version)
	}
	l.Selection = l.Snapshot
	return l, nil
}

// maxVersionsInWarning limits the versions that a warning names.
const maxVersionsInWarning = 20

// warnSkippedCommits warns of the commits that a job skips, if there are any.
func (src *tableSource) warnSkippedCommits(r connector.ListRequest, changes []lake.RowChangingCommit) {
	if len(changes) == 0 {
		return
	}

	var versions []string
	for _, change := range changes[:min(len(changes), maxVersionsInWarning)] {
		versions = append(versions, fmt.Sprint(change.Version))
	}
	if len(changes) > maxVersionsInWarning {
		versions = append(versions, "…", fmt.Sprint(changes[len(changes)-1].Version))
	}

	r.AddNote(note.SkippedCommits.New("commits", note.FormatCount(int64(len(changes)), "commit"), "name", src.Name, "versions", strings.Join(versions, ", ")))
	if at := slices.IndexFunc(changes, func(c lake.RowChangingCommit) bool { return c.PairedAppendID != 0 }); at >= 0 {
		r.AddNote(note.AppendMayRepeat.New("name", src.Name, "append", fmt.Sprint(changes[at].PairedAppendID), "skipped", fmt.Sprint(changes[at].Version)))
	}
}

// isAlsoJobOutput reports whether an incremental job writes to the table that it reads.
func isAlsoJobOutput(s *lake.Snapshot, r connector.ListRequest) bool {
	output := r.Increment.Output.GetFiles().GetFolder()
	path, err := location.Abs(location.Clean(output))
	isSameFolder := output != "" && err == nil && r.FileOptions.ResolveSymlinks(path) == r.FileOptions.ResolveSymlinks(s.Folder)
	return isSameFolder || s.TableID == r.Increment.OutputTableID
}

// checkVersionUnchanged checks that a table version that an earlier run has read still has the same checksum. It passes
// if that version no longer exists.
func checkVersionUnchanged(ctx context.Context, ref *tableRef, version int64, checksum uint64) error {
	if checksum == 0 {
		return nil
	}

	switch s, err := ref.LoadSnapshot(ctx, lake.SnapshotSelector{Version: &version}); {
	case err != nil && !isFatal(err):
		return err
	case err == nil && s.CommitChecksum != 0 && s.CommitChecksum != checksum:
		return processor.Fatal("%s: version %d has changed since the last run read it, which happens if the table is restored from a backup", ref.Name, version)
	}
	return nil
}

func isFatal(err error) bool {
	failed, ok := errors.AsType[*processor.Failure](err)
	return ok && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL
}

// relistPlannedAppends lists the same files as listAppendedFiles did for the job's first plan.
func (src *tableSource) relistPlannedAppends(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	first := &workpb.LakeSnapshot{}
	if err := r.Increment.ReadPlannedSelection(first); err != nil {
		return nil, err
	}
	first.Table = src.SnapshotKey
	if err := src.loadSnapshotOnce(ctx, r.TimeZone, []*workpb.LakeSnapshot{first}); err != nil {
		return nil, err
	}

	files, changes, err := src.ListDataFiles(ctx, src.snapshot, first.After)
	if err != nil {
		return nil, err
	}
	src.warnSkippedCommits(r, changes)
	return src.buildListing(files, first.After)
}
