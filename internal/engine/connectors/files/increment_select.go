package files

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxNewFiles limits the new files of one job, so that the plan has room for the files of tables.
	maxNewFiles = jobspec.MaxFragments / 2
	// hashedBytes limits how many bytes one job reads to fingerprint the middle parts of files. The limit is
	// needed because a single worker reads them before any batch runs.
	hashedBytes = 512 << 20
	// objectCost is how many times slower it is to read a byte of an object than a local byte.
	objectCost = 16
)

// action is what a job does with a listed file.
type action int

const (
	// leaves doesn't read the file. The file keeps its old fingerprint, and the next run looks at it again.
	leaves action = iota
	// confirms doesn't read the file. The file keeps its old fingerprint, and the bookmark records its current
	// version.
	confirms
	// passes doesn't read the file, but records it as read up to its end.
	passes
	// reads makes the job read the file's fragment.
	reads
)

// candidate is a listed file, with the information needed to record it in the bookmark.
type candidate struct {
	fileid.File
	fileid.Match
	index        int // the file's index in the listing
	fragment     *workpb.Fragment
	action       action
	settles      time.Time             // when the file counts as finished if it stays unchanged; zero if it already does
	failedBefore bool                  // the file's run has failed in the last job
	doublesRows  bool                  // the job reads records of the file that are in the output already, and stay there
	end          int64                 // the number of the file's stored bytes that will be done after this job
	entry        *bookmarkpb.KnownFile // the bookmark's entry after this job; nil if the file stays unknown
	output       string                // the name of the file's output, if the job writes or adopts one
}

// selector selects the files of an incremental job.
type selector struct {
	connector.Request
	use connector.FileIncrement
	// result is the listing so far, and selection becomes its Chosen.
	result    *connector.Listing
	selection *bookmarkpb.FileSelection

	all      *growingListing // nil until the source is listed
	known    *bookmarkpb.KnownFiles
	failed   map[string]bool // the paths of the files whose runs have failed in the last job
	emptied  map[string]bool // the paths of the known files that are empty now, and wait for the user's decision
	listing  fileid.Listing
	files    []*candidate
	editions []*bookmarkpb.InputEdition // the editions to record for the next run
	// replaceable says how much --if-changed replace would read again. It is empty if that can't be done.
	replaceable string
}

// selectFiles chooses the files that an incremental job reads, and updates the list of known files.
func (s *selector) selectFiles(ctx context.Context) error {
	compared, err := s.compare(ctx)
	if err != nil {
		return err
	}
	s.editions, err = s.compareEditions(ctx, compared)
	if err != nil {
		return err
	}
	s.findPackedRepeats(ctx, compared.Missing)
	for _, c := range s.files {
		s.decide(c)
	}
	uncut := s.copyGrown()
	if err := s.cutSections(ctx); err != nil {
		return err
	}
	if err := s.replaceChanged(ctx, compared.Missing, uncut); err != nil {
		return err
	}
	s.noteFiles()
	s.noteEmptied(compared.Missing)
	s.putFailedLast(compared.Moved)
	dirFolder, err := s.nameOutputs(ctx, compared)
	if err != nil {
		return err
	}
	s.limitFiles(maxNewFiles)
	if err := s.makeEntries(); err != nil {
		return err
	}
	next, differs := s.nextKnown(ctx, compared.Missing)
	s.noteGone(compared.Missing)
	s.recordRun(next)
	next.DirFolder = dirFolder
	next.Attempted = s.attempted()
	if differs {
		s.result.Reached = next
	}
	s.keepSelection()
	return nil
}

// compare lists the source, and compares its files with the known ones.
func (s *selector) compare(ctx context.Context) (*fileid.Comparison, error) {
	if err := s.listGrowing(ctx); err != nil {
		return nil, err
	}
	if err := cmp.Or(s.defineMembers(), s.Increment.Reached(s.known)); err != nil {
		return nil, err
	}
	if err := s.checkInputsExist(s.all, s.known); err != nil {
		return nil, err
	}
	s.takeFailedBack()
	files := s.withoutUnfinishedArchives(ctx, s.all)
	s.result.AsFiles = s.result.AsFiles || areMedia(s.Request, files)
	// Ignore empty files, because they have no records yet.
	var empty []string
	if !s.hasResultPerFile() {
		for _, f := range files {
			if f.GetSizeBytes() == 0 {
				empty = append(empty, s.all.Path(f))
			}
		}
		files = slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return f.GetSizeBytes() == 0 })
	}
	s.listing = s.all.Identify(ctx, files)
	if err := s.addChangeTimes(files); err != nil {
		return nil, err
	}
	s.listing.Empty = empty
	s.listing.NoRenames = s.hasFilePerInput()
	s.listing.AcceptsInputs = s.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP)
	compared, err := fileid.Compare(s.known, s.listing)
	if lost, ok := errors.AsType[*fileid.LostInput](err); ok {
		return nil, processor.Refuse(note.InputsDiffer.New("folder", lost.Folder))
	} else if err != nil {
		return nil, err
	}
	if !s.listing.NoRenames {
		matchRecompressed(compared, s.listing.Files)
	}
	for i, f := range s.listing.Files {
		s.files = append(s.files, &candidate{File: f, Match: compared.Matches[i], index: i, fragment: files[i], end: f.Size})
	}
	return compared, nil
}

// addChangeTimes adds the ctime to the version of each local file, so that an edit that keeps the size and the time is
// noticed. A new ctime only makes the job compare the file's content.
func (s *selector) addChangeTimes(files []*workpb.Fragment) error {
	if len(s.Files.Uploads.Inputs()) > 0 {
		return nil
	}
	return s.listing.Each(len(files), func(i int) error {
		if source.IsObject(files[i]) {
			return nil
		}
		// Ignore the error: the file then has another version, and opening it fails.
		if info, err := s.Files.Roots.Stat(files[i].GetPath()); err == nil {
			s.listing.Files[i].AddChangeTime(changeTime(info))
		}
		return nil
	})
}

// defineMembers fails if the job selects other members of archives than the earlier runs did. The job would miss
// some members, because it doesn't reopen archives that were already read.
func (s *selector) defineMembers() error {
	files := s.all.files
	if !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return source.IsArchive(f.GetPath()) }) {
		return nil
	}
	members, areArchives := source.MembersIn(s.Source, files)
	if !areArchives {
		members = ""
	}
	return s.use.Define("the choice of the archives' members", wrapperspb.String(members))
}

// matchRecompressed handles a file that was compressed or decompressed since the last run, as by gunzip. It treats
// a new file as changed if a known file has just vanished whose name differs only in the compression suffix. The
// contents can't be compared, because a fingerprint covers the compressed bytes. So only the user knows whether
// the records are new.
func matchRecompressed(c *fileid.Comparison, files []fileid.File) {
	plainPath := func(path string) string {
		_, plain := jobspec.CompressionOf(path)
		return plain
	}
	left := map[string]*bookmarkpb.KnownFile{}
	for _, k := range c.Missing {
		if !k.GetGone() {
			left[plainPath(k.GetPath())] = k
		}
	}
	matched := map[*bookmarkpb.KnownFile]bool{}
	for i, f := range files {
		if k := left[plainPath(f.Path)]; k != nil && !matched[k] && c.Matches[i].Kind == fileid.New {
			c.Matches[i] = fileid.Match{Kind: fileid.Changed, Known: k}
			matched[k] = true
		}
	}
	c.Missing = slices.DeleteFunc(c.Missing, func(k *bookmarkpb.KnownFile) bool { return matched[k] })
}

func (s *selector) hasFilePerInput() bool { return s.use.OutputName != "" }

// hasResultPerFile reports whether each file is one record, or has an output file of its own.
func (s *selector) hasResultPerFile() bool {
	return s.hasFilePerInput() || describe.ToSniff(s.Source, s.result).GetFormat() == pb.Format_FORMAT_FILES
}

// replacesOutput reports whether the results of a file that is read again replace its old results.
func (s *selector) replacesOutput() bool { return s.hasFilePerInput() || s.use.Upserts }

// changePolicy returns what the job does with a changed file.
func (s *selector) changePolicy() action {
	switch {
	case s.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP):
		return passes
	case s.use.HasTotals:
		return leaves
	case s.replacesOutput(), s.Increment.Allows(pb.IfChanged_IF_CHANGED_ADD):
		return reads
	}
	return leaves
}

// decide chooses the action for a file as a whole. It treats a file that has grown as changed. Later, cutSections
// may restrict such a file to its new part.
func (s *selector) decide(c *candidate) {
	switch {
	case c.mayRepeat():
		c.action = s.repeatPolicy()
	case c.Kind == fileid.New:
		c.action = reads
	case c.Kind != fileid.Unchanged:
		c.action = s.changePolicy()
		c.doublesRows = c.Kind == fileid.Grown && c.isRead() && !s.replacesOutput()
	case c.Unpacked:
		c.action = passes
	default:
		c.action = confirms
	}
}

// where returns the files that pass a test.
func (s *selector) where(test func(*candidate) bool) []*candidate {
	return slices.DeleteFunc(slices.Clone(s.files), func(c *candidate) bool { return !test(c) })
}

func (c *candidate) isRead() bool { return c.action == reads }

func (c *candidate) hasChanged() bool { return c.Kind == fileid.Changed || c.Kind == fileid.Grown }

// isSkipped reports whether the file has changed, and the user has chosen to ignore the change.
func (c *candidate) isSkipped() bool { return c.action == passes && c.Kind == fileid.Changed }

// waits reports whether the file's last record is left for a later run.
func (c *candidate) waits() bool { return c.end < c.Size }

func (c *candidate) name() string { return c.fragment.GetName() }

func (s *selector) noteFiles() {
	if some := s.where(func(c *candidate) bool { return c.Renamed }); len(some) > 0 {
		old := location.Base(some[0].Known.GetPath())
		s.Note(note.RenamedFiles.New("files", note.Plural(int64(len(some)), "file"), "old", old, "file", some[0].name()))
	}
	s.noteRepeats()
	if some := s.where(func(c *candidate) bool { return c.Sampled }); len(some) > 0 {
		s.Note(note.SampledFiles.New("files", note.SuchAs(len(some), "large file", "large files"), "file", some[0].name()))
	}
	if some := s.where(func(c *candidate) bool { return c.action == passes && c.hasChanged() }); len(some) > 0 {
		s.Note(note.SkippedChanged.New("files", note.SuchAs(len(some), "file that has changed", "files that have changed"), "file", some[0].name()))
	}
	if some := s.where(func(c *candidate) bool { return c.doublesRows && c.isRead() }); len(some) > 0 {
		s.Note(note.AddedTwice.New("files", note.SuchAs(len(some), "file that has grown", "files that have grown"), "file", some[0].name()))
	}
	s.noteUnfinishedLines()
	some := s.where(func(c *candidate) bool { return c.action == leaves && !c.waits() && !c.mayRepeat() })
	if len(some) == 0 {
		return
	}
	kind := note.ChangedFiles
	how := "changed"
	if allGrown := !slices.ContainsFunc(some, func(c *candidate) bool { return c.Kind != fileid.Grown }); s.use.HasTotals {
		kind = note.ChangedInTotals
	} else if allGrown && !s.hasResultPerFile() && s.use.WholeFiles {
		kind = note.GrownFiles
		how = "grown"
	}
	files := note.SuchAs(len(some), "file that has "+how, "files that have "+how)
	s.leaveInput(s.offerReplace(kind).New("files", files, "file", some[0].name(), "again", s.replaceable))
}

// noteEmptied reports the known files that are empty now, and whose old records the output still has.
func (s *selector) noteEmptied(missing []*bookmarkpb.KnownFile) {
	if s.changePolicy() != leaves {
		return
	}
	isEmpty := map[string]bool{}
	for _, path := range s.listing.Empty {
		isEmpty[path] = true
	}
	s.emptied = map[string]bool{}
	name := ""
	for _, k := range missing {
		if isEmpty[k.GetPath()] && !k.GetGone() {
			s.emptied[k.GetPath()] = true
			name = cmp.Or(name, k.GetPath())
		}
	}
	if name == "" {
		return
	}
	kind := note.ChangedFiles
	if s.use.HasTotals {
		kind = note.ChangedInTotals
	}
	s.leaveInput(kind.New("files", note.SuchAs(len(s.emptied), "file that was emptied", "files that were emptied"), "file", name))
}

// noteGone counts the known files that no longer exist. It must follow nextKnown, which distinguishes them from files
// that this job merely hasn't listed. The note is no warning, because an inbox is emptied on purpose.
func (s *selector) noteGone(missing []*bookmarkpb.KnownFile) {
	var gone int64
	for _, k := range missing {
		if k.GetGone() {
			gone++
		}
	}
	if gone == 1 {
		s.Note(note.FilesGone.New("files", "1 known file is", "their", "its"))
	} else if gone > 1 {
		s.Note(note.FilesGone.New("files", note.Plural(gone, "known file")+" are", "their", "their"))
	}
}

func (s *selector) limitFiles(most int) {
	if all := s.where((*candidate).isRead); len(all) > most {
		for _, c := range all[most:] {
			c.action = leaves
		}
		s.leaveInput(note.MoreFiles.New("files", note.Plural(int64(len(all)-most), "new file"), "most", strconv.Itoa(most)))
	}
}

// makeEntries creates each file's entry for the bookmark. The smallest files get a fingerprint of their whole
// content, until hashedBytes is used up. For the other files, it covers only the start and the end.
func (s *selector) makeEntries() error {
	for _, c := range s.files {
		c.entry = c.newEntry()
	}
	hashed := s.where(func(c *candidate) bool { return c.action == passes || c.isRead() })
	slices.SortStableFunc(hashed, func(a, b *candidate) int { return cmp.Compare(a.middleCost(), b.middleCost()) })
	complete := 0
	for left := int64(hashedBytes); complete < len(hashed) && hashed[complete].middleCost() <= left; complete++ {
		left -= hashed[complete].middleCost()
	}
	return s.listing.Each(len(hashed), func(i int) error { return s.fingerprint(hashed[i], i < complete) })
}

// newEntry returns the file's next entry for the bookmark, still with the old fingerprint. If nothing changes, it
// returns c.Known itself.
func (c *candidate) newEntry() *bookmarkpb.KnownFile {
	k := c.Known
	version := c.Version
	if c.action == leaves || c.waits() {
		version = ""
	}
	isCurrent := k == nil || k.GetPath() == c.Path && !k.GetGone() && k.GetVersion() == version
	if isCurrent && (c.action == leaves || c.action == confirms) {
		return k
	}
	entry := &bookmarkpb.KnownFile{Path: c.Path, Version: version, Read: k.GetRead(), Id: k.GetId()}
	entry.Output = cmp.Or(c.output, k.GetOutput())
	entry.Run = k.GetRun()
	entry.ReadLater = k.GetReadLater()
	if c.isRead() && !c.continues() {
		entry.Id = rand.Uint64()
	}
	return entry
}

// continues reports whether the job starts in the middle of the file, after records that earlier runs have read.
func (c *candidate) continues() bool { return c.fragment.GetSection().GetSkipped() > 0 }

func (c *candidate) middleCost() int64 {
	if source.IsObject(c.fragment) {
		return objectCost * fileid.MiddleBytes(c.end)
	}
	return fileid.MiddleBytes(c.end)
}

// fingerprint takes a file's fingerprint, and completes the file's bookmark entry and its section. It fails if the
// file was rotated after it was compared.
func (s *selector) fingerprint(c *candidate, withMiddle bool) error {
	file, err := s.listing.Open(c.index)
	if err != nil {
		return err
	}
	defer file.Close()
	c.entry.Read, err = fileid.Take(file, c.end, withMiddle)
	isSame := err != io.EOF
	if old := c.Known.GetRead(); err == nil && c.continues() && !c.Unpacked {
		isSame, err = fileid.Begins(file, &bookmarkpb.Fingerprint{Bytes: old.GetBytes(), Ends: old.GetEnds()})
	}
	if !isSame {
		return source.Changed(c.fragment)
	}
	if section := c.fragment.GetSection(); section != nil {
		section.Ends = c.entry.GetRead().GetEnds()
	}
	return err
}

// nextKnown returns the known files after this job. A missing file stays known, because its disk may be mounted
// again later.
func (s *selector) nextKnown(ctx context.Context, missing []*bookmarkpb.KnownFile) (next *bookmarkpb.KnownFiles, differs bool) {
	next = &bookmarkpb.KnownFiles{Inputs: s.listing.Inputs, Editions: s.editions}
	differs = !proto.Equal(next, &bookmarkpb.KnownFiles{Inputs: s.known.GetInputs(), Editions: s.known.GetEditions()})
	// The inputs have changed and no file was found, so don't update the bookmark. The job may have run in the
	// wrong directory.
	if differs && len(s.files) == 0 {
		return next, false
	}
	for _, c := range s.files {
		if c.entry != nil {
			next.Files = append(next.Files, c.entry)
			differs = differs || c.entry != c.Known
		}
	}
	for _, k := range missing {
		isGone := true
		// Check whether the file still exists although it wasn't listed. Skip objects, because one request for
		// each would be too slow.
		if !k.GetGone() && !location.IsURL(k.GetPath()) {
			isUnlisted, _ := s.Files.HasContent(ctx, k.GetPath())
			isGone = !isUnlisted
		}
		isGone = isGone && !s.emptied[k.GetPath()]
		next.Files = append(next.Files, k)
		differs = differs || isGone != k.GetGone()
		k.Gone = isGone
	}
	return next, differs
}

func (s *selector) keepSelection() {
	for _, c := range s.where((*candidate).isRead) {
		s.selection.Fragments = append(s.selection.Fragments, c.fragment)
		s.selection.Files = append(s.selection.Files, c.entry)
		if c.failedBefore {
			s.result.FailedBefore++
		}
	}
	switch {
	case len(s.selection.Fragments) > 0:
		s.result.Chosen = s.selection
	case len(s.all.files) == 0:
		s.result.NothingNew = "in an input that has no matching files"
	default:
		s.result.NothingNew = "in " + note.Plural(int64(len(s.all.files)), "file")
	}
}
