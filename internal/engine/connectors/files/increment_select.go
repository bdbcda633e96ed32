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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	"github.com/millrace/millrace/internal/engine/source/infer"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file selects the input of an incremental job, and computes the bookmark's next list of known files. selectFiles
// goes through these phases:
//
//  1. Compare. Each listed file becomes a candidateFile that is new, unchanged, grown or changed.
//  2. Choose a fileAction for each candidate as a whole.
//  3. Refine the actions. Grown files are trimmed to their new records, earlier runs may be replaced, and existing
//     outputs and the limit on files are taken into account. Each step sees the actions that the previous one left, so
//     their order matters.
//  4. Record. The actions are now final, and determine the bookmark's entries and the job's fragments.
//
// A file is deferred whenever reading it could duplicate records and skipping it could lose some. It then keeps its old
// fingerprint, so that every run reports it again until the user decides with --if-changed.

const (
	// maxNewFiles limits the new files of one job, so that the plan has room for the files of tables.
	maxNewFiles = jobspec.MaxFragments / 2
	// maxFingerprintBytes limits how many bytes one job reads to fingerprint the middle parts of files. The limit is
	// needed because a single worker reads them before any batch runs.
	maxFingerprintBytes = 512 << 20
	// objectReadCostFactor is how many times slower it is to read a byte of an object than a local byte.
	objectReadCostFactor = 16
)

// fileAction is what a job does with a listed file.
type fileAction int

const (
	// actionDefer doesn't read the file. The file keeps its old fingerprint, and the next run looks at it again.
	actionDefer fileAction = iota
	// actionRefreshVersion doesn't read the file. The file keeps its old fingerprint, and the bookmark records its
	// current version.
	actionRefreshVersion
	// actionMarkAsRead doesn't read the file, but records it as read up to its end.
	actionMarkAsRead
	// actionRead makes the job read the file's fragment.
	actionRead
)

// candidateFile is a listed file, with the information needed to record it in the bookmark.
type candidateFile struct {
	fileid.File
	fileid.Match
	listingIndex         int // the file's index in the listing
	fragment             *workpb.Fragment
	action               fileAction
	stableAt             time.Time             // when the file counts as finished if it stays unchanged; zero if it already does
	hasFailedBefore      bool                  // processing the file failed in the last job
	duplicatesOutputRows bool                  // the job reads records of the file that are in the output already, and stay there
	processedEndOffset   int64                 // the number of the file's stored bytes that will be done after this job
	bookmarkEntry        *bookmarkpb.KnownFile // the bookmark's entry after this job; nil if the file stays unknown
	outputName           string                // the name of the file's output, if the job writes it or accepts an existing one
}

// incrementalSelector selects the files of an incremental job.
type incrementalSelector struct {
	connector.ListRequest
	settings connector.IncrementalFileSettings
	// result is the listing so far, and selection becomes its Selection.
	result    *connector.Listing
	selection *bookmarkpb.FileSelection

	sourceListing      *incrementalListing // nil until the source is listed
	knownFiles         *bookmarkpb.KnownFiles
	failedPaths        map[string]bool // the paths of the files whose processing failed in the last job
	emptiedPaths       map[string]bool // the paths of the known files that are empty now, and wait for the user's decision
	fileIDListing      fileid.Listing
	candidates         []*candidateFile
	nextFolderEditions []*bookmarkpb.InputEdition // the editions to record for the next run
	// rereadSizeText describes how much --if-changed replace would read again, such as "3 files (20.5 MB)". It is empty
	// if the runs can't be replaced.
	rereadSizeText string
}

// selectFiles chooses the files that an incremental job reads, and updates the list of known files.
func (s *incrementalSelector) selectFiles(ctx context.Context) error {
	compared, err := s.compareWithKnownFiles(ctx)
	if err != nil {
		return err
	}
	s.nextFolderEditions, err = s.handleRewrittenFolders(ctx, compared)
	if err != nil {
		return err
	}
	s.markArchivedDuplicates(ctx, compared.MissingFiles)

	for _, c := range s.candidates {
		s.assignAction(c)
	}

	// Trimming changes the fragments in place, but replacing a run needs its files whole.
	untrimmed := s.cloneGrownFragments()
	if err := s.trimFilesToNewRecords(ctx); err != nil {
		return err
	}
	if err := s.replaceRunsOfChangedFiles(ctx, compared.MissingFiles, untrimmed); err != nil {
		return err
	}

	s.warnAboutFileChanges()
	s.warnEmptiedFiles(compared.MissingFiles)
	s.moveFailedFilesLast(compared.CurrentPath)
	dirFolder, err := s.reconcileWithOutputs(ctx, compared)
	if err != nil {
		return err
	}
	s.deferFilesOverLimit(maxNewFiles)

	if err := s.buildBookmarkEntries(); err != nil {
		return err
	}
	next, differs := s.buildNextKnownFiles(ctx, compared.MissingFiles)
	s.reportDeletedFiles(compared.MissingFiles)
	s.recordRunMembership(next)
	next.DirFolder = dirFolder
	next.Attempted = s.attemptedFileEntries()
	if differs {
		s.result.NextPosition = next
	}
	s.finalizeSelection()
	return nil
}

// compareWithKnownFiles lists the source, and compares its files with the known ones.
func (s *incrementalSelector) compareWithKnownFiles(ctx context.Context) (*fileid.Comparison, error) {
	if err := s.ensureSourceListed(ctx); err != nil {
		return nil, err
	}
	if err := s.checkSameArchiveMembers(); err != nil {
		return nil, err
	}
	if err := s.Increment.ReadLastPosition(s.knownFiles); err != nil {
		return nil, err
	}
	if err := s.checkInputsExist(s.sourceListing, s.knownFiles); err != nil {
		return nil, err
	}

	s.revertFailedEntries()
	files := s.withoutUnfinishedArchives(ctx, s.sourceListing)
	s.result.IsRecordPerFile = s.result.IsRecordPerFile || areAllMediaFiles(s.ListRequest, files)

	// Ignore empty files, because they have no records yet.
	var empty []string
	if !s.hasResultPerFile() {
		for _, f := range files {
			if f.GetSizeBytes() == 0 {
				empty = append(empty, s.sourceListing.BookmarkPath(f))
			}
		}
		files = slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return f.GetSizeBytes() == 0 })
	}

	s.fileIDListing = s.sourceListing.FileIDListing(ctx, files)
	if err := s.addChangeTimes(files); err != nil {
		return nil, err
	}
	s.fileIDListing.EmptyFilePaths = empty
	s.fileIDListing.TreatsRenamesAsNew = s.hasOutputPerInput()
	s.fileIDListing.AcceptsChangedInputs = s.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP)
	compared, err := fileid.Compare(s.knownFiles, s.fileIDListing)
	if lost, ok := errors.AsType[*fileid.LostInputError](err); ok {
		return nil, processor.FatalWithNote(note.InputsDiffer.New("folder", lost.Folder))
	} else if err != nil {
		return nil, err
	}
	if !s.fileIDListing.TreatsRenamesAsNew {
		matchRecompressed(compared, s.fileIDListing.Files)
	}

	for i, f := range s.fileIDListing.Files {
		s.candidates = append(s.candidates, &candidateFile{
			File: f, Match: compared.Matches[i], listingIndex: i, fragment: files[i], processedEndOffset: f.Size,
		})
	}
	return compared, nil
}

// addChangeTimes adds the ctime to the version of each local file, so that an edit that keeps the size and the time is
// noticed. A new ctime only makes the job compare the file's content.
func (s *incrementalSelector) addChangeTimes(files []*workpb.Fragment) error {
	if len(s.FileOptions.Uploads.Inputs()) > 0 {
		return nil
	}
	return s.fileIDListing.ForEachParallel(len(files), func(i int) error {
		if source.IsRemoteObject(files[i]) {
			return nil
		}
		// Ignore the error: the file then has another version, and opening it fails.
		if info, err := s.FileOptions.Roots.Stat(files[i].GetPath()); err == nil {
			s.fileIDListing.Files[i].AddChangeTime(ctimeNanos(info))
		}
		return nil
	})
}

// checkSameArchiveMembers fails if the job selects other members of archives than the earlier runs did. The job would
// miss some members, because it doesn't reopen archives that were already read.
func (s *incrementalSelector) checkSameArchiveMembers() error {
	files := s.sourceListing.files
	if !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return source.IsArchive(f.GetPath()) }) {
		return nil
	}
	members, areArchives := source.MemberPattern(s.Source, files)
	if !areArchives {
		members = ""
	}
	return s.settings.CheckSettingUnchanged("the choice of the archives' members", wrapperspb.String(members))
}

// matchRecompressed handles a file that was compressed or decompressed since the last run, as by gunzip. It treats
// a new file as changed if a known file has just vanished whose name differs only in the compression suffix. The
// contents can't be compared, because a fingerprint covers the compressed bytes. So only the user knows whether
// the records are new.
func matchRecompressed(c *fileid.Comparison, files []fileid.File) {
	plainPath := func(path string) string {
		_, plain := jobspec.CutCompressionSuffix(path)
		return plain
	}
	vanished := map[string]*bookmarkpb.KnownFile{}
	for _, k := range c.MissingFiles {
		if !k.GetGone() {
			vanished[plainPath(k.GetPath())] = k
		}
	}

	matched := map[*bookmarkpb.KnownFile]bool{}
	for i, f := range files {
		if k := vanished[plainPath(f.Path)]; k != nil && !matched[k] && c.Matches[i].Kind == fileid.New {
			c.Matches[i] = fileid.Match{Kind: fileid.Changed, KnownFile: k}
			matched[k] = true
		}
	}
	c.MissingFiles = slices.DeleteFunc(c.MissingFiles, func(k *bookmarkpb.KnownFile) bool { return matched[k] })
}

func (s *incrementalSelector) hasOutputPerInput() bool { return s.settings.OutputNamePattern != "" }

// hasResultPerFile reports whether each file is one record, or has an output file of its own.
func (s *incrementalSelector) hasResultPerFile() bool {
	return s.hasOutputPerInput() || infer.SourceForSniffing(s.Source, s.result).GetFormat() == pb.Format_FORMAT_FILES
}

// replacesOutput reports whether the results of a file that is read again replace its old results.
func (s *incrementalSelector) replacesOutput() bool {
	return s.hasOutputPerInput() || s.settings.Upserts
}

// actionForChangedFile returns what the job does with a changed file.
func (s *incrementalSelector) actionForChangedFile() fileAction {
	switch {
	case s.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP):
		return actionMarkAsRead
	case s.settings.HasRunningTotals: // the totals include the old records, which can't be subtracted
		return actionDefer
	case s.replacesOutput(), s.Increment.Allows(pb.IfChanged_IF_CHANGED_ADD):
		return actionRead
	}
	return actionDefer
}

// assignAction chooses the action for a file as a whole. It treats a file that has grown as changed. Later,
// trimFilesToNewRecords may restrict such a file to its new part.
func (s *incrementalSelector) assignAction(c *candidateFile) {
	switch {
	case c.mayBeDuplicate():
		c.action = s.actionForDuplicate()
	case c.Kind == fileid.New:
		c.action = actionRead
	case c.Kind != fileid.Unchanged:
		c.action = s.actionForChangedFile()
		c.duplicatesOutputRows = c.Kind == fileid.Grown && c.willBeRead() && !s.replacesOutput()
	case c.WasCompressed:
		c.action = actionMarkAsRead
	default:
		c.action = actionRefreshVersion
	}
}

// candidatesWhere returns the files that pass a test.
func (s *incrementalSelector) candidatesWhere(test func(*candidateFile) bool) []*candidateFile {
	return slices.DeleteFunc(slices.Clone(s.candidates), func(c *candidateFile) bool { return !test(c) })
}

func (c *candidateFile) willBeRead() bool { return c.action == actionRead }

func (c *candidateFile) hasChanged() bool { return c.Kind == fileid.Changed || c.Kind == fileid.Grown }

// isChangeIgnored reports whether the file has changed, and the user has chosen to ignore the change.
func (c *candidateFile) isChangeIgnored() bool {
	return c.action == actionMarkAsRead && c.Kind == fileid.Changed
}

// hasIncompleteLastRecord reports whether the file's last record is left for a later run.
func (c *candidateFile) hasIncompleteLastRecord() bool { return c.processedEndOffset < c.Size }

func (c *candidateFile) name() string { return c.fragment.GetName() }

// warnAboutFileChanges adds a note for each kind of change among the candidates.
func (s *incrementalSelector) warnAboutFileChanges() {
	if some := s.candidatesWhere(func(c *candidateFile) bool { return c.WasRenamed }); len(some) > 0 {
		old := location.Base(some[0].KnownFile.GetPath())
		s.AddNote(note.RenamedFiles.New("files", note.FormatCount(int64(len(some)), "file"), "old", old, "file", some[0].name()))
	}
	s.warnPossibleDuplicates()
	if some := s.candidatesWhere(func(c *candidateFile) bool { return c.action == actionMarkAsRead && c.hasChanged() }); len(some) > 0 {
		s.AddNote(note.SkippedChanged.New("files", note.FormatCountSuchAs(len(some), "file that has changed", "files that have changed"),
			"file", some[0].name()))
	}
	if some := s.candidatesWhere(func(c *candidateFile) bool { return c.duplicatesOutputRows && c.willBeRead() }); len(some) > 0 {
		s.AddNote(note.AddedTwice.New("files", note.FormatCountSuchAs(len(some), "file that has grown", "files that have grown"),
			"file", some[0].name()))
	}
	s.warnIncompleteRecords()

	// The remaining files have changed, and are deferred until the user decides.
	some := s.candidatesWhere(func(c *candidateFile) bool {
		return c.action == actionDefer && !c.hasIncompleteLastRecord() && !c.mayBeDuplicate()
	})
	if len(some) == 0 {
		return
	}
	kind := note.ChangedFiles
	how := "changed"
	allGrown := !slices.ContainsFunc(some, func(c *candidateFile) bool { return c.Kind != fileid.Grown })
	if s.settings.HasRunningTotals {
		kind = note.ChangedInTotals
	} else if allGrown && !s.hasResultPerFile() && s.settings.ReadsWholeFiles {
		kind = note.GrownFiles
		how = "grown"
	}
	files := note.FormatCountSuchAs(len(some), "file that has "+how, "files that have "+how)
	s.AddNote(s.noteKindOfferingReplace(kind).New("files", files, "file", some[0].name(), "again", s.rereadSizeText))
}

// warnEmptiedFiles reports the known files that are empty now, and whose old records the output still has.
func (s *incrementalSelector) warnEmptiedFiles(missing []*bookmarkpb.KnownFile) {
	if s.actionForChangedFile() != actionDefer {
		return
	}

	isEmpty := map[string]bool{}
	for _, path := range s.fileIDListing.EmptyFilePaths {
		isEmpty[path] = true
	}
	s.emptiedPaths = map[string]bool{}
	name := ""
	for _, k := range missing {
		if isEmpty[k.GetPath()] && !k.GetGone() {
			s.emptiedPaths[k.GetPath()] = true
			name = cmp.Or(name, k.GetPath())
		}
	}
	if name == "" {
		return
	}

	kind := note.ChangedFiles
	if s.settings.HasRunningTotals {
		kind = note.ChangedInTotals
	}
	s.AddNote(kind.New("files", note.FormatCountSuchAs(len(s.emptiedPaths), "file that was emptied", "files that were emptied"),
		"file", name))
}

// reportDeletedFiles counts the known files that no longer exist. It must follow buildNextKnownFiles, which
// distinguishes them from files that this job merely hasn't listed. The note is no warning, because an inbox is emptied
// on purpose.
func (s *incrementalSelector) reportDeletedFiles(missing []*bookmarkpb.KnownFile) {
	var gone int64
	for _, k := range missing {
		if k.GetGone() {
			gone++
		}
	}
	if gone == 1 {
		s.AddNote(note.FilesGone.New("files", "1 known file is", "their", "its"))
	} else if gone > 1 {
		s.AddNote(note.FilesGone.New("files", note.FormatCount(gone, "known file")+" are", "their", "their"))
	}
}

// deferFilesOverLimit leaves all but the first maxFiles files to later runs.
func (s *incrementalSelector) deferFilesOverLimit(maxFiles int) {
	if all := s.candidatesWhere((*candidateFile).willBeRead); len(all) > maxFiles {
		for _, c := range all[maxFiles:] {
			c.action = actionDefer
		}
		s.AddNote(note.MoreFiles.New("files", note.FormatCount(int64(len(all)-maxFiles), "new file"),
			"most", strconv.Itoa(maxFiles)))
	}
}

// buildBookmarkEntries creates each file's entry for the bookmark. The smallest files get a fingerprint of their whole
// content, until maxFingerprintBytes is used up. For the other files, it covers only the start and the end.
func (s *incrementalSelector) buildBookmarkEntries() error {
	for _, c := range s.candidates {
		c.bookmarkEntry = c.nextBookmarkEntry()
	}

	hashed := s.candidatesWhere(func(c *candidateFile) bool { return c.action == actionMarkAsRead || c.willBeRead() })
	slices.SortStableFunc(hashed, func(a, b *candidateFile) int { return cmp.Compare(a.fullFingerprintCost(), b.fullFingerprintCost()) })
	fullCount := 0 // how many of the files, from the start, get a full fingerprint
	budget := int64(maxFingerprintBytes)
	for fullCount < len(hashed) && hashed[fullCount].fullFingerprintCost() <= budget {
		budget -= hashed[fullCount].fullFingerprintCost()
		fullCount++
	}
	return s.fileIDListing.ForEachParallel(len(hashed), func(i int) error { return s.recordFingerprint(hashed[i], i < fullCount) })
}

// nextBookmarkEntry returns the file's next entry for the bookmark, still with the old fingerprint. If nothing changes,
// it returns c.KnownFile itself.
func (c *candidateFile) nextBookmarkEntry() *bookmarkpb.KnownFile {
	k := c.KnownFile
	version := c.Version
	if c.action == actionDefer || c.hasIncompleteLastRecord() {
		version = "" // without a version, the next run compares the file's content again
	}
	isCurrent := k == nil || k.GetPath() == c.Path && !k.GetGone() && k.GetVersion() == version
	if isCurrent && (c.action == actionDefer || c.action == actionRefreshVersion) {
		return k
	}

	entry := &bookmarkpb.KnownFile{Path: c.Path, Version: version, Read: k.GetRead(), Id: k.GetId()}
	entry.Output = cmp.Or(c.outputName, k.GetOutput())
	entry.Run = k.GetRun()
	entry.ReadLater = k.GetReadLater()
	if c.willBeRead() && !c.resumesMidFile() {
		entry.Id = rand.Uint64()
	}
	return entry
}

// resumesMidFile reports whether the job starts in the middle of the file, after records that earlier runs have read.
func (c *candidateFile) resumesMidFile() bool { return c.fragment.GetSection().GetSkipped() > 0 }

// fullFingerprintCost returns the cost of also hashing the middle of the file, measured in local bytes.
func (c *candidateFile) fullFingerprintCost() int64 {
	if source.IsRemoteObject(c.fragment) {
		return objectReadCostFactor * fileid.MiddleRegionBytes(c.processedEndOffset)
	}
	return fileid.MiddleRegionBytes(c.processedEndOffset)
}

// recordFingerprint takes a file's fingerprint, and completes the file's bookmark entry and its section. It fails if
// the file was rotated after it was compared.
func (s *incrementalSelector) recordFingerprint(c *candidateFile, withMiddle bool) error {
	file, err := s.fileIDListing.Open(c.listingIndex)
	if err != nil {
		return err
	}
	defer file.Close()

	c.bookmarkEntry.Read, err = fileid.ComputeFingerprint(file, c.processedEndOffset, withMiddle)
	isSame := err != io.EOF
	if old := c.KnownFile.GetRead(); err == nil && c.resumesMidFile() && !c.WasCompressed {
		isSame, err = fileid.MatchesFingerprint(file, &bookmarkpb.Fingerprint{Bytes: old.GetBytes(), Ends: old.GetEnds()})
	}
	if !isSame {
		return source.FileChangedError(c.fragment)
	}
	if section := c.fragment.GetSection(); section != nil {
		section.Ends = c.bookmarkEntry.GetRead().GetEnds()
	}
	return err
}

// buildNextKnownFiles returns the known files after this job. A missing file stays known, because its disk may be
// mounted again later.
func (s *incrementalSelector) buildNextKnownFiles(
	ctx context.Context, missing []*bookmarkpb.KnownFile,
) (next *bookmarkpb.KnownFiles, differs bool) {
	next = &bookmarkpb.KnownFiles{Inputs: s.fileIDListing.InputFolders, Editions: s.nextFolderEditions}
	differs = !proto.Equal(next, &bookmarkpb.KnownFiles{Inputs: s.knownFiles.GetInputs(), Editions: s.knownFiles.GetEditions()})
	// The inputs have changed and no file was found, so don't update the bookmark. The job may have run in the
	// wrong directory.
	if differs && len(s.candidates) == 0 {
		return next, false
	}

	for _, c := range s.candidates {
		if c.bookmarkEntry != nil {
			next.Files = append(next.Files, c.bookmarkEntry)
			differs = differs || c.bookmarkEntry != c.KnownFile
		}
	}

	for _, k := range missing {
		isGone := true
		// Check whether the file still exists although it wasn't listed. Skip objects, because one request for
		// each would be too slow.
		if !k.GetGone() && !location.IsURL(k.GetPath()) {
			isUnlisted, _ := s.FileOptions.IsNonEmptyFile(ctx, k.GetPath())
			isGone = !isUnlisted
		}
		isGone = isGone && !s.emptiedPaths[k.GetPath()]
		next.Files = append(next.Files, k)
		differs = differs || isGone != k.GetGone()
		k.Gone = isGone
	}
	return next, differs
}

// finalizeSelection puts the files that the job reads into its result.
func (s *incrementalSelector) finalizeSelection() {
	for _, c := range s.candidatesWhere((*candidateFile).willBeRead) {
		s.selection.Fragments = append(s.selection.Fragments, c.fragment)
		s.selection.Files = append(s.selection.Files, c.bookmarkEntry)
		if c.hasFailedBefore {
			s.result.PreviouslyFailedCount++
		}
	}

	switch {
	case len(s.selection.Fragments) > 0:
		s.result.Selection = s.selection
	case len(s.sourceListing.files) == 0:
		s.result.NothingNewDetail = "in an input that has no matching files"
	default:
		s.result.NothingNewDetail = "in " + note.FormatCount(int64(len(s.sourceListing.files)), "file")
	}
}
