package planner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// writesParts reports whether the job's output is a plain folder of numbered files.
func (p *planner) writesParts() bool {
	spec := p.realSpec()
	isTable := jobspec.TableFormat(spec.GetSink()) != pb.Format_FORMAT_UNSPECIFIED
	return spec.GetSink().GetFiles() != nil && !isTable && jobspec.NamePattern(spec) == ""
}

// whyNotReplace implements connector.FileIncrement.WhyNotReplace.
func (p *planner) whyNotReplace(ctx context.Context, numbers map[uint64]bool) (string, error) {
	runs, areKnown := p.bookmark.FindRuns(numbers)
	switch {
	case p.hasTotals():
		return "the totals include the old content", nil
	case p.hasState():
		return "DISTINCT has dropped later rows in favor of the old content", nil
	case !p.writesParts():
		return "the output is not a folder of part files", nil
	case !areKnown:
		return fmt.Sprintf("the bookmark knows the part files of only its last %d runs", bookmark.MaxRuns), nil
	}
	missing, err := p.realFolder().MissingParts(ctx, runs)
	if len(missing) > 0 {
		return "a file " + missing[0] + " of the same run is no longer in the output folder", nil
	}
	return "", err
}

// draftRun makes the job a run whose files a later job can replace. The argument has the earlier runs that this job
// replaces.
func (p *planner) draftRun(ctx context.Context, replaced map[uint64]bool) error {
	d := p.bookmark
	if d.Repeats() || !p.writesParts() || p.source.traits.Layout != connector.Files || p.knowsByValue() {
		return nil
	}
	d.Run = d.GetMarker().GetNumber()
	if len(replaced) == 0 {
		return nil
	}
	runs, _ := d.FindRuns(replaced) // whyNotReplace has found all of them
	d.ReplaceRuns(runs)
	p.replacesOutput = true
	return p.look(ctx) // look again, because the new files needn't fit the replaced ones
}

// noteMissingParts warns if part files of earlier runs have left the output folder. That is no error, because the user
// may have moved or compacted them.
func (p *planner) noteMissingParts(ctx context.Context) error {
	if p.increment == nil || p.bookmark.Repeats() || !p.writesParts() || p.hasTotals() || len(p.bookmark.Head.GetRuns()) == 0 {
		return nil
	}
	missing, err := p.realFolder().MissingParts(ctx, p.bookmark.Head.GetRuns())
	p.noteMissing(missing)
	return err
}

// noteMissing warns of missing part files, unless the user has accepted their absence. It reports whether the next
// run will warn too.
func (p *planner) noteMissing(missing []string) bool {
	const entry = "the missing part files"
	if len(missing) == 0 { // files that have returned may be lost again
		delete(p.bookmark.Definition, entry)
		return false
	}
	if p.remember(entry, strings.Join(missing, " ")) == sameValue {
		return false
	}
	p.addNote(note.PartsGone.New("part", lastOf(missing)))
	if p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP) {
		p.increment.mustCommit = true
		return false
	}
	delete(p.bookmark.Definition, entry)
	return true
}

// noteMissingTotals is for a run without new input, which doesn't write its totals again. It reports if their part files
// have left the output folder.
func (p *planner) noteMissingTotals(ctx context.Context) error {
	runs := p.bookmark.Head.GetRuns()
	if !p.writesParts() || len(runs) == 0 {
		return nil
	}
	// A retry replaces the files of its run, so only a run without retries has a known number of them.
	if !slices.Equal(lastOf(runs).GetTags(), []string{p.bookmark.Head.GetResultTag()}) {
		return nil
	}
	missing, err := p.realFolder().MissingParts(ctx, runs[len(runs)-1:])
	if p.noteMissing(missing) {
		p.plan.LeavesInput = true
	}
	return err
}

// warnOfGoneFiles adds the number of known files that are gone to each note that advises to start over, because the
// output would lose their rows. The notes are those of the plan, and those of the error.
func (p *planner) warnOfGoneFiles(ctx context.Context, err error) {
	if p.increment == nil || p.source == nil || p.bookmark.Head == nil || p.bookmark.Repeats() {
		return
	}
	notes := p.plan.GetNotes()
	if failed, is := errors.AsType[*processor.Failure](err); is {
		notes = failed.Detail.GetNotes()
	}
	startsOver := func(r *pb.Remedy) bool { return r.GetDeletesData() && len(r.GetCommand()) == 0 } // `dead drop` doesn't
	isHarmless := func(n *pb.Note) bool { return !slices.ContainsFunc(n.GetRemedies(), startsOver) }
	notes = slices.DeleteFunc(slices.Clone(notes), isHarmless)
	lister, canList := p.source.Source.(connector.GoneLister)
	if len(notes) == 0 || !canList {
		return
	}
	gone, _ := lister.ListGone(ctx, p.incrementRequest(ctx, p.source)) // on failure, the advice stays as it is
	if len(gone) == 0 {
		return
	}
	for _, n := range notes {
		before := n.GetText()
		note.AddGone(n, gone)
		_ = reword(err, func(message string) string { return strings.Replace(message, before, n.GetText(), 1) })
	}
}
