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

// If the user corrects an input file that an earlier run has processed, an incremental job can replace that run: it
// reads the run's input again, and deletes the part files (the numbered output files) that the run wrote. The bookmark
// therefore remembers the part files of recent runs. This file decides when a run is replaceable, and warns when
// remembered files have disappeared.

// writesPartFiles reports whether the job's output is a plain folder of numbered files.
func (p *planner) writesPartFiles() bool {
	spec := p.originalSpec()
	isTable := jobspec.OutputTableFormat(spec.GetSink()) != pb.Format_FORMAT_UNSPECIFIED
	return spec.GetSink().GetFiles() != nil && !isTable && jobspec.OutputNamePattern(spec) == ""
}

// whyCannotReplaceRuns implements connector.IncrementalFileSettings.WhyRunsNotReplaceable.
func (p *planner) whyCannotReplaceRuns(ctx context.Context, numbers map[uint64]bool) (string, error) {
	runs, areKnown := p.bookmark.FindRuns(numbers)
	switch {
	case p.hasSavedTotals():
		return "the totals include the old content", nil
	case p.hasSavedState():
		return "DISTINCT has dropped later rows in favor of the old content", nil
	case !p.writesPartFiles():
		return "the output is not a folder of part files", nil
	case !areKnown:
		return fmt.Sprintf("the bookmark knows the part files of only its last %d runs", bookmark.MaxRememberedRuns), nil
	}

	missing, err := p.originalOutputFolder().FindMissingParts(ctx, runs)
	if len(missing) > 0 {
		return "a file " + missing[0] + " of the same run is no longer in the output folder", nil
	}
	return "", err
}

// recordReplaceableRun makes the job a run whose files a later job can replace. replaced contains the earlier runs that
// this job replaces.
func (p *planner) recordReplaceableRun(ctx context.Context, replaced map[uint64]bool) error {
	draft := p.bookmark
	if draft.IsReplanned() || !p.writesPartFiles() || p.source.traits.Layout != connector.LayoutFiles || p.tracksInputByValue() {
		return nil
	}
	draft.Run = draft.GetMarker().GetNumber()
	if len(replaced) == 0 {
		return nil
	}
	runs, _ := draft.FindRuns(replaced) // whyCannotReplaceRuns has found all of them
	draft.ReplaceRuns(runs)
	p.replacesOutput = true
	return p.inspectOutputFolder(ctx) // look again, because the new files needn't fit the replaced ones
}

// warnIfPartFilesMissing warns if part files of earlier runs have left the output folder. That is no error, because the
// user may have moved or compacted them.
func (p *planner) warnIfPartFilesMissing(ctx context.Context) error {
	if p.incremental == nil || p.bookmark.IsReplanned() {
		return nil
	}
	if !p.writesPartFiles() || p.hasSavedTotals() || len(p.bookmark.BaseCommit.GetRuns()) == 0 {
		return nil
	}
	missing, err := p.originalOutputFolder().FindMissingParts(ctx, p.bookmark.BaseCommit.GetRuns())
	p.reportMissingPartFiles(missing)
	return err
}

// reportMissingPartFiles warns of missing part files, unless the user has accepted their absence. It reports whether
// the next run will warn too.
func (p *planner) reportMissingPartFiles(missing []string) bool {
	const entry = "the missing part files"
	if len(missing) == 0 { // files that have returned may be lost again
		delete(p.bookmark.Definition, entry)
		return false
	}
	if p.updateDefinitionEntry(entry, strings.Join(missing, " ")) == entryUnchanged {
		return false
	}
	p.addNote(note.PartsGone.New("part", lastOf(missing)))
	if p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_KEEP) {
		p.incremental.mustCommit = true
		return false
	}
	delete(p.bookmark.Definition, entry)
	return true
}

// warnIfTotalsFilesMissing is for a run without new input, which doesn't write its totals again. It reports if their
// part files have left the output folder.
func (p *planner) warnIfTotalsFilesMissing(ctx context.Context) error {
	runs := p.bookmark.BaseCommit.GetRuns()
	if !p.writesPartFiles() || len(runs) == 0 {
		return nil
	}
	// A retry replaces the files of its run, so only a run without retries has a known number of them.
	if !slices.Equal(lastOf(runs).GetTags(), []string{p.bookmark.BaseCommit.GetResultTag()}) {
		return nil
	}
	missing, err := p.originalOutputFolder().FindMissingParts(ctx, runs[len(runs)-1:])
	if p.reportMissingPartFiles(missing) {
		p.plan.LeavesInput = true
	}
	return err
}

// warnOfDeletedInputFiles adds the number of known files that are gone to each note that advises to start over, because
// the output would lose their rows. The notes are those of the plan, and those of the error.
func (p *planner) warnOfDeletedInputFiles(ctx context.Context, err error) {
	if p.incremental == nil || p.source == nil || p.bookmark.BaseCommit == nil || p.bookmark.IsReplanned() {
		return
	}

	notes := p.plan.GetNotes()
	if failed, ok := errors.AsType[*processor.Failure](err); ok {
		notes = failed.Detail.GetNotes()
	}
	startsOver := func(r *pb.Remedy) bool { return r.GetDeletesData() && len(r.GetCommand()) == 0 } // `dead drop` doesn't
	isHarmless := func(n *pb.Note) bool { return !slices.ContainsFunc(n.GetRemedies(), startsOver) }
	notes = slices.DeleteFunc(slices.Clone(notes), isHarmless)

	lister, canList := p.source.Source.(connector.DeletedFileLister)
	if len(notes) == 0 || !canList {
		return
	}
	gone, _ := lister.ListDeletedFiles(ctx, p.incrementalListRequest(ctx, p.source)) // on failure, the advice stays as it is
	if len(gone) == 0 {
		return
	}

	for _, n := range notes {
		before := n.GetText()
		note.AppendDeletedInputsWarning(n, gone)
		_ = rewriteFailureMessage(err, func(message string) string { return strings.Replace(message, before, n.GetText(), 1) })
	}
}
