package files

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job reads only the files, or the ends of files, that its bookmark doesn't record as read. A job may be
// planned more than once, so its listing comes about in one of three ways:
//
//   - The first plan compares the input with the bookmark's known files, and saves its choice as the job's selection
//     (increment_select.go).
//   - A later plan, such as that of a retry, restores the selection, so that it reads the same records.
//   - A job that recognizes records by their values lists everything (increment_values.go).
//
// This file chooses among these, lists the input, and checks that the selected files haven't changed since.

func (in *fileSource) newSelector(r connector.ListRequest) *incrementalSelector {
	return &incrementalSelector{
		ListRequest:   r,
		settings:      r.Increment.FileSettings,
		result:        &connector.Listing{IsRecordPerFile: jobspec.PassesPathsToProgram(r.Job)},
		selection:     &bookmarkpb.FileSelection{Table: in.listedTableName},
		sourceListing: in.cachedListing,
		knownFiles:    &bookmarkpb.KnownFiles{},
	}
}

// ListAndDetectGrowth implements connector.GrowthDetector. An input can grow if it is named by a folder or a pattern.
// The sizes of its files play no part in the answer, because they change from run to run.
func (in *fileSource) ListAndDetectGrowth(ctx context.Context, r connector.ListRequest) (_ []*workpb.Fragment, grows bool, _ error) {
	if r.Increment.ReadPlannedSelection != nil {
		first := &bookmarkpb.FileSelection{}
		if err := r.Increment.ReadPlannedSelection(first); err != nil || first.GetTable() != "" {
			return first.GetFragments(), sqlname.Equal(first.GetTable(), r.TableName), err
		}
	}

	s := in.newSelector(r)
	if err := s.ensureSourceListed(ctx); err != nil {
		return nil, false, err
	}
	in.cachedListing = s.sourceListing
	in.listedTableName = r.TableName
	hasFolder := slices.ContainsFunc(s.sourceListing.Folders, func(f *bookmarkpb.InputFolder) bool { return !f.GetOfFiles() })
	return s.sourceListing.files, hasFolder, nil
}

// list returns the fragments that an incremental job reads.
func (s *incrementalSelector) list(ctx context.Context) (_ *connector.Listing, err error) {
	switch {
	case s.settings.TracksRecordsByValue:
		return s.result, s.listForValueTracking(ctx)
	case s.Increment.ReadPlannedSelection == nil:
		err = s.selectFiles(ctx)
	default:
		err = s.restorePlannedSelection(ctx)
	}

	s.result.Fragments = s.selection.GetFragments()
	s.result.CSVDialect = s.selection.GetCsv()
	s.result.DirPlaceholderRoot = s.selection.GetDirFolder()
	return s.result, err
}

// restorePlannedSelection selects the files of the job's first plan.
func (s *incrementalSelector) restorePlannedSelection(ctx context.Context) error {
	if err := s.Increment.ReadPlannedSelection(s.selection); err != nil || !s.settings.RetriesDeadLetters {
		return err
	}
	if err := s.checkNotRereadByLaterRun(); err != nil {
		return err
	}
	return s.updateRenamedPaths(ctx)
}

// checkSelectionUnchanged implements connector.Connector.CheckSelectionUnchanged. It fails if a selected file has
// changed other than by growing, unless the job has no result from that file.
func checkSelectionUnchanged(ctx context.Context, env connector.Env, job *workpb.JobContext, readSelection connector.StateReader) error {
	selection := &bookmarkpb.FileSelection{}
	if err := readSelection(selection); err != nil {
		return err
	}

	// Uploads can't change. Outputs that are named after their inputs are in place already, so their commit must
	// record which content they came from: the next run then replaces the output of a changed file.
	mayBeInput := func(u *pb.Upload) bool { return !u.GetProgram() && (!u.GetTable() || selection.GetTable() != "") }
	if jobspec.HasFilePerInput(job.GetSpec()) || slices.ContainsFunc(job.GetUploads(), mayBeInput) {
		return nil
	}

	failed := job.GetOmittedRecords().GetFailedItemBounds()
	return source.Options{Roots: env.Roots}.ForEachFragment(ctx, selection.GetFragments(), func(i int) error {
		f := selection.GetFragments()[i]
		if isInRanges(failed, i) {
			return nil
		}
		err := source.CheckPrefixUnchanged(ctx, f, selection.GetFiles()[i], env.Roots)
		if err == nil || !job.GetStage().GetCommits() {
			return err
		}
		// At the commit, a file that has been deleted is no error: its output is kept.
		if _, missing := source.WithCurrentStats(ctx, f, env.Roots); dataroots.IsMissing(missing) {
			return nil
		}
		return err
	})
}

// checkNotRereadByLaterRun refuses a retry if a later run has read one of the retry's files again from the start,
// because the records could be duplicated. It checks only files that may grow. For other files, the batches detect
// this when they read them.
func (s *incrementalSelector) checkNotRereadByLaterRun() error {
	known := &bookmarkpb.KnownFiles{}
	ids := map[uint64]bool{}
	selection := s.selection
	if err := s.Increment.ReadLastPosition(known); err != nil {
		return err
	}
	for _, k := range known.GetFiles() {
		ids[k.GetId()] = true
	}

	// A file that is read again from its start gets a new ID, so its old ID is no longer known.
	for i, f := range selection.GetFragments() {
		if f.GetSection() != nil && !ids[selection.GetFiles()[i].GetId()] {
			return processor.Fatal("a later run has read %s again, so retrying its old records could duplicate them", f.GetName())
		}
	}
	return nil
}

// updateRenamedPaths updates the paths of a retry's files if they were renamed, as by a log rotation. Queries still see
// the old file names. If a file has been compressed in the meantime, the batch that reads it fails.
func (s *incrementalSelector) updateRenamedPaths(ctx context.Context) error {
	selection := s.selection
	if len(s.FileOptions.Uploads.Inputs()) > 0 || checkPrefixesUnchanged(ctx, selection, s.FileOptions.Roots) == nil {
		return nil
	}

	paths := map[uint64]string{}
	if _, err := s.compareWithKnownFiles(ctx); err != nil {
		return err
	}
	for _, c := range s.candidatesWhere(func(c *candidateFile) bool { return c.Kind == fileid.Unchanged || c.Kind == fileid.Grown }) {
		paths[c.KnownFile.GetId()] = c.fragment.GetPath()
	}
	for i, f := range selection.GetFragments() {
		f.Path = cmp.Or(paths[selection.GetFiles()[i].GetId()], f.GetPath())
	}

	// Keep the earlier format, because a rotated name such as a.csv.1 no longer shows it.
	s.result.PreviousFormat = s.PreviousPlan.GetFormat()
	return nil
}

// checkPrefixesUnchanged fails unless each selected file still begins with the same bytes as when the job was planned.
func checkPrefixesUnchanged(ctx context.Context, selection *bookmarkpb.FileSelection, roots *dataroots.Roots) error {
	return source.Options{Roots: roots}.ForEachFragment(ctx, selection.GetFragments(), func(i int) error {
		return source.CheckPrefixUnchanged(ctx, selection.GetFragments()[i], selection.GetFiles()[i], roots)
	})
}

// incrementalListing is the listing of an input that gets new files.
type incrementalListing struct {
	*source.InputFolderSet
	files []*workpb.Fragment
}

// ensureSourceListed sets s.sourceListing, unless it is already set.
func (s *incrementalSelector) ensureSourceListed(ctx context.Context) (err error) {
	if s.sourceListing == nil {
		s.sourceListing, err = s.listSourceFiles(ctx)
	}
	return err
}

// listSourceFiles lists each of a source's files once. It skips the paths that no job can read, and the job's own
// files.
func (s *incrementalSelector) listSourceFiles(ctx context.Context) (*incrementalListing, error) {
	o := s.FileOptions
	var brokenLinks, misnamed []string
	o.IsGrowingInput = true
	o.OnBrokenSymlink = func(path string) { brokenLinks = append(brokenLinks, path) }

	src, files, err := listArchivesWhole(ctx, s.Source, o)
	if err != nil {
		return nil, err
	}

	l := &incrementalListing{InputFolderSet: source.NewInputFolderSet(src, files, o)}
	seen := make(map[string]bool, len(files))
	for _, f := range files {
		if path := l.BookmarkPath(f); !utf8.ValidString(path) {
			misnamed = append(misnamed, path)
		} else if !seen[path] {
			l.files = append(l.files, f)
			seen[path] = true
		}
	}

	if n := len(brokenLinks); n > 0 {
		s.AddNote(note.BrokenLinks.New("links", note.FormatCountSuchAs(n, "broken link", "broken links"),
			"file", strconv.Quote(brokenLinks[0])))
	}
	if n := len(misnamed); n > 0 {
		count := note.FormatCountSuchAs(n, "file whose path is not UTF-8", "files whose paths are not UTF-8")
		s.AddNote(note.MisnamedFiles.New("files", count, "file", strconv.Quote(misnamed[0])))
	}

	if err := s.excludeOutputAndStore(l, o); err != nil {
		return nil, err
	}
	l.files = withoutSidecarFiles(s.ListRequest, src, l.files)
	return l, o.FillFileStats(ctx, l.files)
}

// listArchivesWhole is like source.ListWithoutStats, but lists archives instead of their members, because a bookmark
// tracks only files. It also returns the source that it actually listed.
func listArchivesWhole(ctx context.Context, src *pb.Source, o source.Options) (*pb.Source, []*workpb.Fragment, error) {
	// Try the source without its pattern for members, and keep that listing if it consists of archives.
	if packed := source.WithoutMemberPattern(src); packed != nil && o.FlagForbiddingArchives == "" {
		files, err := source.ListWithoutStats(ctx, packed, o)
		if _, areArchives := source.MemberPattern(src, files); err != nil || areArchives {
			return packed, files, err
		}
	}

	o.FlagForbiddingArchives = cmp.Or(o.FlagForbiddingArchives, "--incremental with several paths, or with folders among the archives,")
	files, err := source.ListWithoutStats(ctx, src, o)
	return src, files, err
}

// checkInputsExist fails if a local input is missing, because a misspelled name or a lost mount would otherwise
// look like success. A file that earlier runs have read may be missing as long as its folder exists, which happens
// during a log rotation.
func (s *incrementalSelector) checkInputsExist(l *incrementalListing, known *bookmarkpb.KnownFiles) error {
	for _, in := range l.Folders {
		if location.IsURL(in.GetPath()) || len(s.FileOptions.Uploads.Inputs()) > 0 {
			continue
		}
		path := in.GetPath()
		if slices.ContainsFunc(known.GetFiles(), func(k *bookmarkpb.KnownFile) bool { return k.GetPath() == in.GetPath() }) {
			path = filepath.Dir(path)
		}
		if _, err := s.FileOptions.Roots.Stat(path); dataroots.IsMissing(err) {
			return processor.InputMissing("the input %s doesn't exist: check its name, or mount or create it",
				in.GetPath()).WithNoteKind(note.InputNotFound)
		}
	}
	return nil
}

// excludeOutputAndStore removes the files of the job's output and of the store from a listing. Each run would otherwise
// find new files there.
func (s *incrementalSelector) excludeOutputAndStore(l *incrementalListing, o source.Options) error {
	if to, listed := s.Increment.Output.GetFiles(), len(l.files); to != nil {
		if err := l.excludeFolder(to.GetFolder(), "output folder", o); err != nil {
			return err
		}
		// If the exclusion has removed files before any run has written output, these files are input.
		if s.settings.IsFirstRun && to.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && len(l.files) < listed {
			return processor.Fatal("the output folder %s holds files of the input, which --overwrite would remove: "+
				"name another folder, or delete them if they are earlier output", to.GetFolder())
		}
	}
	for _, folder := range s.settings.StoreFolders {
		if err := l.excludeFolder(folder, "store", o); err != nil {
			return err
		}
	}
	return nil
}

// excludeFolder removes the files below a folder from the listing. It fails if a whole input lies in that folder. The
// argument what describes the folder in that error.
func (l *incrementalListing) excludeFolder(folder, what string, o source.Options) (err error) {
	folder = location.Clean(folder)
	if !location.IsAbs(folder) {
		if folder, err = filepath.Abs(folder); err != nil {
			return err
		}
	}

	folder = o.ResolveSymlinks(folder)
	for _, in := range l.Folders {
		if _, inside := location.RelativePath(folder, in.GetPath()); inside {
			return processor.Fatal("the input in %s lies in the %s, so --incremental can't tell it from its own files: "+
				"choose another %[2]s, or quote the pattern", in.GetPath(), what)
		}
	}

	l.files = slices.DeleteFunc(l.files, func(f *workpb.Fragment) bool {
		_, inside := location.RelativePath(folder, l.BookmarkPath(f))
		return inside
	})
	return nil
}

// isFullyWritten reports whether a file is no longer being written. An object in a bucket is always finished, because
// it appears only when it is complete.
func isFullyWritten(f *workpb.Fragment) bool {
	return source.IsRemoteObject(f) || time.Since(time.Unix(0, f.GetModifiedUnixNanos())).Abs() >= protocol.InputFileQuietPeriod
}

// withoutUnfinishedArchives leaves out compressed files that are still being written. Such a file has just
// changed, and its uncompressed original still exists. Once the original is gone, the compressed file counts as
// the renamed original. A job with one output per input file leaves out nothing, because it replaces an output
// when the input changes.
func (s *incrementalSelector) withoutUnfinishedArchives(ctx context.Context, l *incrementalListing) []*workpb.Fragment {
	files := slices.Clone(l.files)
	if s.hasOutputPerInput() {
		return files
	}

	archives := map[string]*workpb.Fragment{}
	isUnfinished := map[*workpb.Fragment]bool{}
	for _, f := range files {
		if _, original := jobspec.CutCompressionSuffix(f.GetPath()); original != f.GetPath() && !isFullyWritten(f) {
			archives[original] = f
		}
	}

	for _, f := range files {
		if archive := archives[f.GetPath()]; archive != nil && l.MayBeUncompressedCopy(ctx, f, archive) {
			isUnfinished[archive] = true
			if len(isUnfinished) == 1 {
				s.AddNote(note.WaitingInput.New("what", archive.GetName()))
			}
		}
	}
	return slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return isUnfinished[f] })
}
