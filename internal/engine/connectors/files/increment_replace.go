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
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/processor"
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

// recordRun notes in the next known files which of them this job reads.
func (s *selector) recordRun(next *bookmarkpb.KnownFiles) {
	next.RunSizes = map[uint64]int64{}
	next.RunDefinitions = map[uint64]string{}
	definition := strings.Join(s.use.Definitions, " ")
	for _, k := range next.GetFiles() {
		if size, isKnown := s.known.GetRunSizes()[k.GetRun()]; isKnown {
			next.RunSizes[k.GetRun()] = size
			next.RunDefinitions[k.GetRun()] = s.known.GetRunDefinitions()[k.GetRun()]
		}
	}
	for _, c := range s.where((*candidate).isRead) {
		next.RunSizes[s.use.Run]++
		next.RunDefinitions[s.use.Run] = definition
		if c.Known == nil {
			c.entry.Run = s.use.Run
		} else {
			c.entry.ReadLater = true
		}
	}
}

// copyGrown copies the fragments of the files that have grown, before cutSections restricts them to the new records.
func (s *selector) copyGrown() map[*candidate]*workpb.Fragment {
	uncut := map[*candidate]*workpb.Fragment{}
	for _, c := range s.where(func(c *candidate) bool { return c.Kind == fileid.Grown }) {
		uncut[c] = proto.CloneOf(c.fragment)
	}
	return uncut
}

// needsChoice reports whether a known file has changed, and is left out unless the user says what to do with it.
func (c *candidate) needsChoice() bool {
	return c.hasChanged() && c.action == leaves && !c.waits()
}

// replaceChanged makes the job replace the runs that have read the changed files, if the user has chosen that.
// Otherwise it only finds out whether the job could. The argument uncut is the result of copyGrown.
func (s *selector) replaceChanged(ctx context.Context, missing []*bookmarkpb.KnownFile, uncut map[*candidate]*workpb.Fragment) error {
	changed := s.where((*candidate).needsChoice)
	if len(changed) == 0 {
		return nil
	}
	runs := map[uint64]bool{}
	for _, c := range changed {
		runs[c.Known.GetRun()] = true
	}
	again := s.where(func(c *candidate) bool { return c.Known != nil && runs[c.Known.GetRun()] })
	reason, err := s.whyNotReplace(runs, again, missing)
	if err != nil {
		return err
	}
	if !s.Increment.Allows(pb.IfChanged_IF_CHANGED_REPLACE) {
		// If one of the files grows, this job or a later one becomes its second reader.
		grows := func(c *candidate) bool { return c.isRead() || c.waits() }
		if reason == "" && !slices.ContainsFunc(again, grows) {
			s.replaceable = amountOf(again)
		}
		return nil
	}
	if reason == "" {
		if reason, err = s.readAgain(ctx, again, uncut); err != nil {
			return err
		}
	}
	files := note.SuchAs(len(changed), "file that has changed", "files that have changed")
	if reason != "" {
		return processor.Refuse(note.ReplaceRefused.New("files", files, "file", changed[0].name(), "reason", reason))
	}
	s.result.ReplacedRuns = runs
	earlier := note.Plural(int64(len(runs)), "earlier run")
	s.Note(note.ReplacedRuns.New("files", files, "file", changed[0].name(), "again", amountOf(again), "runs", earlier))
	return nil
}

// whyNotReplace is like connector.FileIncrement.WhyNotReplace, and also checks the runs' input. The argument again has
// their listed files.
func (s *selector) whyNotReplace(runs map[uint64]bool, again []*candidate, missing []*bookmarkpb.KnownFile) (string, error) {
	if runs[0] {
		return "the bookmark doesn't say which run has read the old content", nil
	}
	if reason, err := s.use.WhyNotReplace(runs); reason != "" || err != nil {
		return reason, err
	}
	for _, k := range missing {
		if runs[k.GetRun()] {
			return "the same run has read " + location.Redacted(k.GetPath()) + ", which is gone", nil
		}
	}
	sizes := map[uint64]int64{}
	for _, c := range again {
		if c.Known.GetReadLater() {
			return "several runs have read " + c.name(), nil
		}
		sizes[c.Known.GetRun()]++
	}
	for run := range runs {
		if sizes[run] != s.known.GetRunSizes()[run] {
			return "the same run has read a file that several runs have read, or that is gone", nil
		}
	}
	for _, c := range again {
		if !c.needsChoice() && !s.hasDefinitionOf(c.Known.GetRun()) {
			return "the same run has read " + c.name() + ", whose rows would be recomputed with a different query, parameter or lookup table", nil
		}
	}
	return "", nil
}

// hasDefinitionOf reports whether the job has the stages, parameters and lookup tables of an earlier run.
func (s *selector) hasDefinitionOf(run uint64) bool {
	earlier := strings.Fields(s.known.GetRunDefinitions()[run])
	return slices.ContainsFunc(s.use.Definitions, func(hash string) bool { return slices.Contains(earlier, hash) })
}

// readAgain makes the job read some known files as new ones. If it can't read all of them to their ends, it says why.
func (s *selector) readAgain(ctx context.Context, again []*candidate, uncut map[*candidate]*workpb.Fragment) (string, error) {
	for _, c := range again {
		if uncut[c] != nil {
			c.fragment = uncut[c]
		}
		c.Match = fileid.Match{Kind: fileid.New}
		c.action = reads
		c.end = c.Size
	}
	if len(s.where((*candidate).isRead)) > maxNewFiles {
		return fmt.Sprintf("one job reads at most %d files", maxNewFiles), nil
	}
	if len(s.where((*candidate).continues)) == 0 {
		s.selection.Csv = nil
	}
	only := *s
	only.files = again
	if err := only.cutSections(ctx); err != nil {
		return "", err
	}
	if i := slices.IndexFunc(again, (*candidate).waits); i >= 0 {
		return "the last record of " + again[i].name() + " may still be written", nil
	}
	return "", nil
}

// amountOf returns a phrase such as "3 files (20.5 MB)".
func amountOf(files []*candidate) string {
	var bytes int64
	for _, c := range files {
		bytes += c.Size
	}
	return fmt.Sprintf("%s (%.1f MB)", note.Plural(int64(len(files)), "file"), max(float64(bytes)/1e6, 0.1))
}

// offerReplace returns the variant of a note about changed files that offers --if-changed replace, if that works.
func (s *selector) offerReplace(kind *note.Kind) *note.Kind {
	switch {
	case s.replaceable == "":
		return kind
	case kind == note.GrownFiles:
		return note.GrownReplaceable
	}
	return note.ChangedReplaceable
}

// ListGone implements connector.GoneLister.
func (in *input) ListGone(ctx context.Context, r connector.Request) (gone []string, _ error) {
	r.Files.Note = func(*pb.Note) {}
	s := in.newSelector(r)
	s.all = nil // list again, because a selection cuts the fragments
	s.use.Define = func(string, proto.Message) error { return nil }
	compared, err := s.compare(ctx)
	if err != nil {
		return nil, err
	}
	for _, k := range compared.Missing {
		gone = append(gone, location.Redacted(k.GetPath()))
	}
	return gone, nil
}
