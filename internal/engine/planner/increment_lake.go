package planner

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// snapshotPart is the part of a bookmark that has the workpb.LakeSnapshot up to which a table was read.
const snapshotPart = "snapshot"

// listAppended is listLake for an incremental job. It returns the files that were appended since the bookmark's version.
func (p *planner) listAppended(ctx context.Context, l *source.Lake) (*snapshot, []*lake.File, error) {
	if p.bookmark.Repeats() {
		return p.listAppendedAgain(ctx, l)
	}
	s, err := p.lakes.open(ctx, l, p.timeZone())
	if err != nil {
		return nil, nil, err
	}
	done := &workpb.LakeSnapshot{}
	if err := p.bookmark.Read(ctx, snapshotPart, done); err != nil {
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
	if failed, ok := errors.AsType[*processor.Failure](err); ok && s.pin.After != nil && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		return nil, nil, refusal(note.NotOnlyAppended.New("problem", failed.Error()))
	} else if err != nil {
		return nil, nil, err
	}
	if next := (&workpb.LakeSnapshot{Format: l.Format, Id: s.ID, Version: s.Version}); !proto.Equal(next, done) {
		p.bookmark.Replace(snapshotPart, next)
	}
	if len(files) == 0 {
		return nil, nil, p.nothingNew(fmt.Sprintf("in %s up to version %d", l.Name, s.Version))
	}
	p.bookmark.Keep(snapshotPart, s.pin)
	return s, files, nil
}

// listAppendedAgain returns the files of the job's first plan.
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

// writesTo reports whether the job's output is a folder.
func (p *planner) writesTo(folder string) bool {
	output := p.realSpec().GetSink().GetFiles().GetFolder()
	path, err := location.Abs(location.Clean(output))
	return output != "" && err == nil && p.source.RealPath(path) == p.source.RealPath(folder)
}
