package files

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A part file mixes the rows of all files that its run has read. So --if-changed replace corrects a changed file by
// replacing a whole run: the job reads all files of that run as new ones, and its commit removes the run's part files.
// That is exact only if the run's part files hold the rows of just these files, and no other part file holds any:
//
//   - Each file of the run is still there, or its rows would be lost.
//   - No other run has read one of the files, or those rows would be doubled.
//   - The job has the run's query, parameters and lookup tables, or the rows of unchanged files would change.
//   - The output has all of the run's part files, and no state depends on their rows. The planner checks that.
//
// The commit is an ordinary commit of the bookmark, which also removes the part files of replaced totals. So after a
// crash, the output has either the old files and the old marker, or the new files and the new marker.

// recordRunMembership records in the next known files which run has read each file, how many files each run has read,
// and with which job definition. A later job needs these to decide whether it can replace a run.
func (s *incrementalSelector) recordRunMembership(next *bookmarkpb.KnownFiles) {
	next.RunSizes = map[uint64]int64{}
	next.RunDefinitions = map[uint64]string{}
	definition := strings.Join(s.settings.JobDefinitionHashes, " ")
	for _, k := range next.GetFiles() {
		if size, isKnown := s.knownFiles.GetRunSizes()[k.GetRun()]; isKnown {
			next.RunSizes[k.GetRun()] = size
			next.RunDefinitions[k.GetRun()] = s.knownFiles.GetRunDefinitions()[k.GetRun()]
		}
	}

	for _, c := range s.candidatesWhere((*candidateFile).willBeRead) {
		next.RunSizes[s.settings.RunNumber]++
		next.RunDefinitions[s.settings.RunNumber] = definition
		if c.KnownFile == nil {
			c.bookmarkEntry.Run = s.settings.RunNumber
		} else {
			c.bookmarkEntry.ReadLater = true
		}
	}
}

// cloneGrownFragments copies the fragments of the files that have grown, before trimFilesToNewRecords restricts them to
// the new records.
func (s *incrementalSelector) cloneGrownFragments() map[*candidateFile]*workpb.Fragment {
	untrimmed := map[*candidateFile]*workpb.Fragment{}
	for _, c := range s.candidatesWhere(func(c *candidateFile) bool { return c.Kind == fileid.Grown }) {
		untrimmed[c] = proto.CloneOf(c.fragment)
	}
	return untrimmed
}

// needsIfChangedChoice reports whether a known file has changed, and is left out unless the user says what to do with
// it.
func (c *candidateFile) needsIfChangedChoice() bool {
	return c.hasChanged() && c.action == actionDefer && !c.hasIncompleteLastRecord()
}

// replaceRunsOfChangedFiles makes the job replace the runs that have read the changed files, if the user has chosen
// --if-changed replace. Otherwise it only finds out whether that would work, so that a warning can offer it. The
// argument untrimmed is the result of cloneGrownFragments.
func (s *incrementalSelector) replaceRunsOfChangedFiles(
	ctx context.Context, missing []*bookmarkpb.KnownFile, untrimmed map[*candidateFile]*workpb.Fragment,
) error {
	changed := s.candidatesWhere((*candidateFile).needsIfChangedChoice)
	if len(changed) == 0 {
		return nil
	}

	runs := map[uint64]bool{}
	for _, c := range changed {
		runs[c.KnownFile.GetRun()] = true
	}
	runFiles := s.candidatesWhere(func(c *candidateFile) bool { return c.KnownFile != nil && runs[c.KnownFile.GetRun()] })
	reason, err := s.whyRunsNotReplaceable(runs, runFiles, missing)
	if err != nil {
		return err
	}

	if !s.Increment.Allows(pb.IfChanged_IF_CHANGED_REPLACE) {
		// If one of the files grows, this job or a later one becomes its second reader.
		grows := func(c *candidateFile) bool { return c.willBeRead() || c.hasIncompleteLastRecord() }
		if reason == "" && !slices.ContainsFunc(runFiles, grows) {
			s.rereadSizeText = formatCountAndSize(runFiles)
		}
		return nil
	}

	if reason == "" {
		if reason, err = s.markForReread(ctx, runFiles, untrimmed); err != nil {
			return err
		}
	}
	files := note.FormatCountSuchAs(len(changed), "file that has changed", "files that have changed")
	if reason != "" {
		return processor.FatalWithNote(note.ReplaceRefused.New("files", files, "file", changed[0].name(), "reason", reason))
	}

	s.result.ReplacedRuns = runs
	earlier := note.FormatCount(int64(len(runs)), "earlier run")
	s.AddNote(note.ReplacedRuns.New("files", files, "file", changed[0].name(), "again", formatCountAndSize(runFiles), "runs", earlier))
	return nil
}

// whyRunsNotReplaceable returns the reason why the runs can't be replaced, or "" if they can. It checks the conditions
// at the top of this file. The argument runFiles contains the listed files that the runs have read.
func (s *incrementalSelector) whyRunsNotReplaceable(
	runs map[uint64]bool, runFiles []*candidateFile, missing []*bookmarkpb.KnownFile,
) (string, error) {
	if runs[0] {
		return "the bookmark doesn't say which run has read the old content", nil
	}
	if reason, err := s.settings.WhyRunsNotReplaceable(runs); reason != "" || err != nil {
		return reason, err
	}

	for _, k := range missing {
		if runs[k.GetRun()] {
			return "the same run has read " + location.Redacted(k.GetPath()) + ", which is gone", nil
		}
	}

	// Each run's files must all be present, and no other run may have read them.
	fileCountsByRun := map[uint64]int64{}
	for _, c := range runFiles {
		if c.KnownFile.GetReadLater() {
			return "several runs have read " + c.name(), nil
		}
		fileCountsByRun[c.KnownFile.GetRun()]++
	}
	for run := range runs {
		if fileCountsByRun[run] != s.knownFiles.GetRunSizes()[run] {
			return "the same run has read a file that several runs have read, or that is gone", nil
		}
	}

	for _, c := range runFiles {
		if !c.needsIfChangedChoice() && !s.hasSameJobDefinition(c.KnownFile.GetRun()) {
			return "the same run has read " + c.name() + ", whose rows would be recomputed with a different query, parameter or lookup table", nil
		}
	}
	return "", nil
}

// hasSameJobDefinition reports whether the job has the stages, parameters and lookup tables of an earlier run.
func (s *incrementalSelector) hasSameJobDefinition(run uint64) bool {
	earlier := strings.Fields(s.knownFiles.GetRunDefinitions()[run])
	return slices.ContainsFunc(s.settings.JobDefinitionHashes, func(hash string) bool { return slices.Contains(earlier, hash) })
}

// markForReread makes the job read some known files as if they were new. If it can't read all of them to their ends, it
// returns the reason.
func (s *incrementalSelector) markForReread(
	ctx context.Context, files []*candidateFile, untrimmed map[*candidateFile]*workpb.Fragment,
) (string, error) {
	for _, c := range files {
		if untrimmed[c] != nil {
			c.fragment = untrimmed[c]
		}
		c.Match = fileid.Match{Kind: fileid.New}
		c.action = actionRead
		c.processedEndOffset = c.Size
	}

	if len(s.candidatesWhere((*candidateFile).willBeRead)) > maxNewFiles {
		return fmt.Sprintf("one job reads at most %d files", maxNewFiles), nil
	}
	if len(s.candidatesWhere((*candidateFile).resumesMidFile)) == 0 {
		s.selection.Csv = nil
	}

	rereadSelector := *s
	rereadSelector.candidates = files
	if err := rereadSelector.trimFilesToNewRecords(ctx); err != nil {
		return "", err
	}
	if i := slices.IndexFunc(files, (*candidateFile).hasIncompleteLastRecord); i >= 0 {
		return "the last record of " + files[i].name() + " may still be written", nil
	}
	return "", nil
}

// formatCountAndSize returns a phrase such as "3 files (20.5 MB)".
func formatCountAndSize(files []*candidateFile) string {
	var bytes int64
	for _, c := range files {
		bytes += c.Size
	}
	return fmt.Sprintf("%s (%.1f MB)", note.FormatCount(int64(len(files)), "file"), max(float64(bytes)/1e6, 0.1))
}

// noteKindOfferingReplace returns the variant of a note about changed files that offers --if-changed replace, if that
// works.
func (s *incrementalSelector) noteKindOfferingReplace(kind *note.Kind) *note.Kind {
	switch {
	case s.rereadSizeText == "":
		return kind
	case kind == note.GrownFiles:
		return note.GrownReplaceable
	}
	return note.ChangedReplaceable
}

// ListDeletedFiles implements connector.DeletedFileLister.
func (in *fileSource) ListDeletedFiles(ctx context.Context, r connector.ListRequest) (gone []string, _ error) {
	r.FileOptions.OnNote = func(*pb.Note) {}
	s := in.newSelector(r)
	s.sourceListing = nil // list again, because selectFiles may have trimmed the cached fragments
	s.settings.CheckSettingUnchanged = func(string, proto.Message) error { return nil }
	compared, err := s.compareWithKnownFiles(ctx)
	if err != nil {
		return nil, err
	}
	for _, k := range compared.MissingFiles {
		gone = append(gone, location.Redacted(k.GetPath()))
	}
	return gone, nil
}
