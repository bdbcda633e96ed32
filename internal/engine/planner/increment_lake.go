package planner

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// These name the parts of a bookmark that record how far a lake table has been read: the last workpb.LakeSnapshot,
// and that snapshot's checksum.
const snapshotPart, checksumPart = "snapshot", "checksum"

// listAppended is like listLake, but for an incremental job. It returns the files that were appended since the
// bookmark's version.
func (p *planner) listAppended(ctx context.Context, l *source.Lake) (*snapshot, []*lake.File, error) {
	if p.bookmark.Repeats() {
		return p.listAppendedAgain(ctx, l)
	}
	s, err := p.lakes.open(ctx, l, p.timeZone())
	if err != nil {
		return nil, nil, err
	}
	done := &workpb.LakeSnapshot{}
	checksum := &wrapperspb.UInt64Value{}
	if err := cmp.Or(p.bookmark.Read(ctx, snapshotPart, done), p.bookmark.Read(ctx, checksumPart, checksum)); err != nil {
		return nil, nil, err
	}
	switch isFirst := done.GetFormat() == pb.Format_FORMAT_UNSPECIFIED; {
	case p.writesTo(s.Folder), s.ID == p.plan.GetOutputTable().GetId():
		return nil, nil, processor.Fatal("%s is both the input and the output, so each run would read the rows of the last one: choose another output", l.Name)
	case !isFirst && done.GetId() != s.ID && !p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP):
		return nil, nil, refusal(note.OtherTable.New("name", l.Name))
	case !isFirst && done.GetId() == s.ID && done.GetVersion() >= 0:
		s.pin.After = new(done.GetVersion())
	}
	files, err := l.Files(ctx, s.Snapshot, s.pin.After)
	if err == nil && s.pin.After != nil {
		err = checkHistory(ctx, l, done.GetVersion(), checksum.GetValue())
	}
	if s.pin.After != nil && isFatal(err) {
		return nil, nil, refusal(note.NotOnlyAppended.New("problem", err.Error()))
	} else if err != nil {
		return nil, nil, err
	}
	if next := (&workpb.LakeSnapshot{Format: l.Format, Id: s.ID, Version: s.Version}); !proto.Equal(next, done) {
		p.bookmark.Replace(snapshotPart, next)
	}
	if s.Checksum != checksum.GetValue() {
		p.bookmark.Replace(checksumPart, wrapperspb.UInt64(s.Checksum))
	}
	if len(files) == 0 {
		return nil, nil, p.nothingNew(fmt.Sprintf("in %s up to version %d", l.Name, s.Version))
	}
	p.bookmark.Keep(snapshotPart, s.pin)
	return s, files, nil
}

// checkHistory checks that a table version that an earlier run has read still has the same checksum. It passes if
// that version no longer exists.
func checkHistory(ctx context.Context, l *source.Lake, version int64, checksum uint64) error {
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

// listAppendedAgain is like listAppended, for a job that is being planned again. It returns the same files as in
// the job's first plan.
func (p *planner) listAppendedAgain(ctx context.Context, l *source.Lake) (*snapshot, []*lake.File, error) {
	first := &workpb.LakeSnapshot{}
	if err := p.bookmark.Kept(ctx, snapshotPart, first); err != nil {
		return nil, nil, err
	}
	first.Table = l.Key
	p.lakes.pinned = append([]*workpb.LakeSnapshot{first}, p.lakes.pinned...)
	s, err := p.lakes.open(ctx, l, p.timeZone())
	if err != nil {
		return nil, nil, err
	}
	s.pin.After = first.After
	files, err := l.Files(ctx, s.Snapshot, first.After)
	return s, files, err
}

// writesTo reports whether the job's output is the given folder.
func (p *planner) writesTo(folder string) bool {
	output := p.realSpec().GetSink().GetFiles().GetFolder()
	path, err := location.Abs(location.Clean(output))
	return output != "" && err == nil && p.source.RealPath(path) == p.source.RealPath(folder)
}
