package tables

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
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// listAppended lists the files that were appended since the version that the last run has read.
func (in *input) listAppended(ctx context.Context, r connector.Request) (*connector.Listing, error) {
	done := &workpb.LakeSnapshot{}
	if err := cmp.Or(in.openSnapshot(ctx, r.TimeZone, r.Pinned), r.Increment.Reached(done)); err != nil {
		return nil, err
	}
	s := in.snapshot
	var after *int64
	switch isFirst := done.GetFormat() == pb.Format_FORMAT_UNSPECIFIED; {
	case isOutput(s, r):
		return nil, processor.Fatal("%s is both the input and the output, so each run would read the rows of the last one: choose another output", in.Name)
	case !isFirst && done.GetId() != s.ID && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP):
		return nil, processor.Refuse(note.OtherTable.New("name", in.Name))
	case !isFirst && done.GetId() == s.ID && done.GetVersion() >= 0:
		after = new(done.GetVersion())
	}
	files, changes, err := in.Files(ctx, s, after)
	if err == nil && after != nil {
		err = checkHistory(ctx, in.named, done.GetVersion(), done.GetChecksum())
	}
	if after != nil && isFatal(err) {
		return nil, processor.Refuse(note.NotOnlyAppended.New("problem", err.Error()))
	} else if err != nil {
		return nil, err
	}
	if len(changes) > 0 && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP) {
		return nil, processor.Refuse(note.RowsChanged.New("problem", changes[0].Problem))
	}
	in.noteSkipped(r, changes)
	l, err := in.listingOf(files, after)
	if err != nil {
		return nil, err
	}
	if next := (&workpb.LakeSnapshot{Format: in.format, Id: s.ID, Version: s.Version, Checksum: s.Checksum}); !proto.Equal(next, done) {
		l.Reached = next
	}
	if len(files) == 0 {
		l.NothingNew = fmt.Sprintf("in %s up to version %d", in.Name, s.Version)
	}
	l.Chosen = l.Snapshot
	return l, nil
}

// maxNamedVersions limits the versions that a warning names.
const maxNamedVersions = 20

// noteSkipped warns of the commits that a job passes over, if there are any.
func (in *input) noteSkipped(r connector.Request, changes []lake.ChangedRows) {
	if len(changes) == 0 {
		return
	}
	var versions []string
	for _, change := range changes[:min(len(changes), maxNamedVersions)] {
		versions = append(versions, fmt.Sprint(change.Version))
	}
	if len(changes) > maxNamedVersions {
		versions = append(versions, "…", fmt.Sprint(changes[len(changes)-1].Version))
	}
	r.Note(note.SkippedCommits.New("commits", note.Plural(int64(len(changes)), "commit"), "name", in.Name, "versions", strings.Join(versions, ", ")))
	if at := slices.IndexFunc(changes, func(c lake.ChangedRows) bool { return c.Sequel != 0 }); at >= 0 {
		r.Note(note.AppendMayRepeat.New("name", in.Name, "append", fmt.Sprint(changes[at].Sequel), "skipped", fmt.Sprint(changes[at].Version)))
	}
}

// isOutput reports whether an incremental job writes to the table that it reads.
func isOutput(s *lake.Snapshot, r connector.Request) bool {
	output := r.Increment.Output.GetFiles().GetFolder()
	path, err := location.Abs(location.Clean(output))
	isSameFolder := output != "" && err == nil && r.Files.RealPath(path) == r.Files.RealPath(s.Folder)
	return isSameFolder || s.ID == r.Increment.OutputTable
}

// checkHistory checks that a table version that an earlier run has read still has the same checksum. It passes if
// that version no longer exists.
func checkHistory(ctx context.Context, l *named, version int64, checksum uint64) error {
	if checksum == 0 {
		return nil
	}
	switch s, err := l.Snapshot(ctx, lake.At{Version: &version}); {
	case err != nil && !isFatal(err):
		return err
	case err == nil && s.Checksum != 0 && s.Checksum != checksum:
		return processor.Fatal("%s has another version %d than the last run has read, as after it was restored from a backup", l.Name, version)
	}
	return nil
}

func isFatal(err error) bool {
	failed, ok := errors.AsType[*processor.Failure](err)
	return ok && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL
}

// listAppendedAgain lists the same files as listAppended did for the job's first plan.
func (in *input) listAppendedAgain(ctx context.Context, r connector.Request) (*connector.Listing, error) {
	first := &workpb.LakeSnapshot{}
	if err := r.Increment.Chosen(first); err != nil {
		return nil, err
	}
	first.Table = in.Key
	if err := in.openSnapshot(ctx, r.TimeZone, []*workpb.LakeSnapshot{first}); err != nil {
		return nil, err
	}
	files, changes, err := in.Files(ctx, in.snapshot, first.After)
	if err != nil {
		return nil, err
	}
	in.noteSkipped(r, changes)
	return in.listingOf(files, first.After)
}
