package files

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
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
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (in *input) newSelector(r connector.Request) *selector {
	return &selector{
		Request:   r,
		use:       r.Increment.ForFiles,
		result:    &connector.Listing{AsFiles: jobspec.GivesPaths(r.Job)},
		selection: &bookmarkpb.FileSelection{Table: in.table},
		all:       in.surveyed,
		known:     &bookmarkpb.KnownFiles{},
	}
}

// Survey implements connector.Surveyor. Files grow if they are named by a folder or a pattern. Their sizes don't count,
// because they change from run to run.
func (in *input) Survey(ctx context.Context, r connector.Request) (_ []*workpb.Fragment, grows bool, _ error) {
	if r.Increment.Chosen != nil {
		first := &bookmarkpb.FileSelection{}
		if err := r.Increment.Chosen(first); err != nil || first.GetTable() != "" {
			return first.GetFragments(), sqlname.Equal(first.GetTable(), r.Table), err
		}
	}
	s := in.newSelector(r)
	if err := s.listGrowing(ctx); err != nil {
		return nil, false, err
	}
	in.surveyed = s.all
	in.table = r.Table
	return s.all.files, slices.ContainsFunc(s.all.Folders, func(f *bookmarkpb.InputFolder) bool { return !f.GetOfFiles() }), nil
}

// list returns the fragments that an incremental job reads.
func (s *selector) list(ctx context.Context) (_ *connector.Listing, err error) {
	switch {
	case s.use.ByValue:
		return s.result, s.listValues(ctx)
	case s.Increment.Chosen == nil:
		err = s.selectFiles(ctx)
	default:
		err = s.selectAgain(ctx)
	}
	s.result.Fragments = s.selection.GetFragments()
	s.result.Csv = s.selection.GetCsv()
	s.result.DirFolder = s.selection.GetDirFolder()
	return s.result, err
}

// selectAgain selects the files of the job's first plan.
func (s *selector) selectAgain(ctx context.Context) error {
	if err := s.Increment.Chosen(s.selection); err != nil || !s.use.Retries {
		return err
	}
	if err := s.checkNotTakenAgain(); err != nil {
		return err
	}
	return s.followRenames(ctx)
}

// checkChosen implements connector.Connector.CheckChosen. It fails if a file has changed other than by growing, unless
// the job has no result of that file.
func checkChosen(ctx context.Context, env connector.Env, job *workpb.JobContext, chosen connector.State) error {
	own := &bookmarkpb.FileSelection{}
	err := chosen(own)
	mayBeInput := func(u *pb.Upload) bool { return !u.GetProgram() && (!u.GetTable() || own.GetTable() != "") }
	// Uploads can't change. Named outputs are in place already, so their commit must record which content they are
	// from: the next run then replaces the output of a changed file.
	if err != nil || jobspec.HasFilePerInput(job.GetSpec()) || slices.ContainsFunc(job.GetUploads(), mayBeInput) {
		return err
	}
	failed := job.GetOmittedRecords().GetFailedItemBounds()
	return source.Options{Roots: env.Roots}.ForEach(ctx, own.GetFragments(), func(i int) error {
		f := own.GetFragments()[i]
		if inBounds(failed, i) {
			return nil
		}
		err := source.CheckBeginning(ctx, f, own.GetFiles()[i], env.Roots)
		if err == nil || !job.GetStage().GetCommits() {
			return err
		}
		// Deleted input keeps its output.
		if _, missing := source.Current(ctx, f, env.Roots); errors.Is(missing, fs.ErrNotExist) {
			return nil
		}
		return err
	})
}

// checkNotTakenAgain refuses a retry if a later run has read one of the retry's files again from the start,
// because the records could be duplicated. It checks only files that may grow. For other files, the batches detect
// this when they read them.
func (s *selector) checkNotTakenAgain() error {
	known := &bookmarkpb.KnownFiles{}
	ids := map[uint64]bool{}
	own := s.selection
	if err := s.Increment.Reached(known); err != nil {
		return err
	}
	for _, k := range known.GetFiles() {
		ids[k.GetId()] = true
	}
	for i, f := range own.GetFragments() {
		if f.GetSection() != nil && !ids[own.GetFiles()[i].GetId()] {
			return processor.Fatal("a later run has read %s again, so a retry of its old records could double them", f.GetName())
		}
	}
	return nil
}

// followRenames updates the paths of a retry's files if they were renamed, as by a log rotation. Queries still see
// the old file names. If a file has been compressed in the meantime, the batch that reads it fails.
func (s *selector) followRenames(ctx context.Context) error {
	own := s.selection
	if len(s.Files.Uploads.Inputs()) > 0 || checkBeginnings(ctx, own, s.Files.Roots) == nil {
		return nil
	}
	paths := map[uint64]string{}
	if _, err := s.compare(ctx); err != nil {
		return err
	}
	for _, c := range s.where(func(c *candidate) bool { return c.Kind == fileid.Unchanged || c.Kind == fileid.Grown }) {
		paths[c.Known.GetId()] = c.fragment.GetPath()
	}
	for i, f := range own.GetFragments() {
		f.Path = cmp.Or(paths[own.GetFiles()[i].GetId()], f.GetPath())
	}
	// Keep the earlier format, because a rotated name such as a.csv.1 no longer shows it.
	s.result.EarlierFormat = s.Before.GetFormat()
	return nil
}

// checkBeginnings fails unless each selected file still begins with the same bytes as when the job was planned.
func checkBeginnings(ctx context.Context, own *bookmarkpb.FileSelection, in *roots.Roots) error {
	return source.Options{Roots: in}.ForEach(ctx, own.GetFragments(), func(i int) error {
		return source.CheckBeginning(ctx, own.GetFragments()[i], own.GetFiles()[i], in)
	})
}

// leaveInput reports input that the job leaves unread until the user decides what to do. It adds the note, and
// marks the job as partial.
func (s *selector) leaveInput(n *pb.Note) {
	s.Note(n)
	s.result.LeavesInput = true
}

// growingListing is the listing of an input that gets new files.
type growingListing struct {
	*source.Inputs
	files []*workpb.Fragment
	// leavesInput means that some files are left out until the user renames them.
	leavesInput bool
}

// listGrowing sets s.all, unless it is set.
func (s *selector) listGrowing(ctx context.Context) (err error) {
	if s.all == nil {
		s.all, err = s.listAll(ctx)
		if err != nil {
			return err
		}
	}
	s.result.LeavesInput = s.all.leavesInput
	return nil
}

// listAll lists each of a source's files once. It skips the paths that no job can read, and the job's own files.
func (s *selector) listAll(ctx context.Context) (*growingListing, error) {
	o := s.Files
	var brokenLinks, misnamed []string
	o.Growing = true
	o.BrokenLink = func(path string) { brokenLinks = append(brokenLinks, path) }
	src, files, err := listArchivesWhole(ctx, s.Source, o)
	if err != nil {
		return nil, err
	}
	l := &growingListing{Inputs: source.InputsOf(src, files, o)}
	seen := make(map[string]bool, len(files))
	for _, f := range files {
		if path := l.Path(f); !utf8.ValidString(path) {
			misnamed = append(misnamed, path)
		} else if !seen[path] {
			l.files = append(l.files, f)
			seen[path] = true
		}
	}
	if n := len(brokenLinks); n > 0 {
		s.Note(note.BrokenLinks.New("links", note.SuchAs(n, "broken link", "broken links"), "file", strconv.Quote(brokenLinks[0])))
	}
	if n := len(misnamed); n > 0 {
		l.leavesInput = true
		s.Note(note.MisnamedFiles.New("files", note.SuchAs(n, "file whose path is not UTF-8", "files whose paths are not UTF-8"), "file", strconv.Quote(misnamed[0])))
	}
	if err := s.leaveOutOwnFiles(l, o); err != nil {
		return nil, err
	}
	l.files = withoutCompanions(s.Request, src, l.files)
	return l, o.Measure(ctx, l.files)
}

// listArchivesWhole is like source.ListNames, but lists archives instead of their members, because a bookmark
// tracks only files. It also returns the source that it actually listed.
func listArchivesWhole(ctx context.Context, src *pb.Source, o source.Options) (*pb.Source, []*workpb.Fragment, error) {
	if packed := source.Packed(src); packed != nil && o.NoMembers == "" {
		files, err := source.ListNames(ctx, packed, o)
		if _, areArchives := source.MembersIn(src, files); err != nil || areArchives {
			return packed, files, err
		}
	}
	o.NoMembers = cmp.Or(o.NoMembers, "--incremental with several paths, or with folders among the archives,")
	files, err := source.ListNames(ctx, src, o)
	return src, files, err
}

// checkInputsExist fails if a local input is missing, because a misspelled name or a lost mount would otherwise
// look like success. A file that earlier runs have read may be missing as long as its folder exists, which happens
// during a log rotation.
func (s *selector) checkInputsExist(l *growingListing, known *bookmarkpb.KnownFiles) error {
	for _, in := range l.Folders {
		if location.IsURL(in.GetPath()) || len(s.Files.Uploads.Inputs()) > 0 {
			continue
		}
		path := in.GetPath()
		if slices.ContainsFunc(known.GetFiles(), func(k *bookmarkpb.KnownFile) bool { return k.GetPath() == in.GetPath() }) {
			path = filepath.Dir(path)
		}
		if _, err := s.Files.Roots.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return processor.InputMissing("the input %s doesn't exist: check its name, or mount or create it", in.GetPath()).WithKind(note.InputNotFound)
		}
	}
	return nil
}

// leaveOutOwnFiles removes the files of the job's output and of the store from a listing. Each run would otherwise
// find new files there.
func (s *selector) leaveOutOwnFiles(l *growingListing, o source.Options) error {
	if to, listed := s.Increment.Output.GetFiles(), len(l.files); to != nil {
		if err := l.leaveOut(to.GetFolder(), "output folder", o); err != nil {
			return err
		}
		if s.use.IsFirstRun && to.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && len(l.files) < listed {
			return processor.Fatal("the output folder %s holds files of the input, which --overwrite would remove: "+
				"name another folder, or delete them if they are earlier output", to.GetFolder())
		}
	}
	for _, folder := range s.use.OwnFolders {
		if err := l.leaveOut(folder, "store", o); err != nil {
			return err
		}
	}
	return nil
}

func (l *growingListing) leaveOut(folder, what string, o source.Options) (err error) {
	folder = location.Clean(folder)
	if !location.IsAbs(folder) {
		if folder, err = filepath.Abs(folder); err != nil {
			return err
		}
	}
	folder = o.RealPath(folder)
	for _, in := range l.Folders {
		if _, inside := location.Inside(folder, in.GetPath()); inside {
			return processor.Fatal("the input in %s lies in the %s, so --incremental can't tell it from its own files: "+
				"choose another %[2]s, or quote the pattern", in.GetPath(), what)
		}
	}
	l.files = slices.DeleteFunc(l.files, func(f *workpb.Fragment) bool {
		_, inside := location.Inside(folder, l.Path(f))
		return inside
	})
	return nil
}

// isFinished reports whether a file is no longer being written. An object in a bucket is always finished, because
// it appears only when it is complete.
func isFinished(f *workpb.Fragment) bool {
	return source.IsObject(f) || time.Since(time.Unix(0, f.GetModifiedUnixNanos())).Abs() >= protocol.SettleTime
}

// withoutUnfinishedArchives leaves out compressed files that are still being written. Such a file has just
// changed, and its uncompressed original still exists. Once the original is gone, the compressed file counts as
// the renamed original. A job with one output per input file leaves out nothing, because it replaces an output
// when the input changes.
func (s *selector) withoutUnfinishedArchives(ctx context.Context, l *growingListing) []*workpb.Fragment {
	files := slices.Clone(l.files)
	if s.hasFilePerInput() {
		return files
	}
	archives := map[string]*workpb.Fragment{}
	waits := map[*workpb.Fragment]bool{}
	for _, f := range files {
		if _, original := jobspec.CompressionOf(f.GetPath()); original != f.GetPath() && !isFinished(f) {
			archives[original] = f
		}
	}
	for _, f := range files {
		if archive := archives[f.GetPath()]; archive != nil && l.MayBeOriginal(ctx, f, archive) {
			waits[archive] = true
			if len(waits) == 1 {
				s.Note(note.WaitingInput.New("what", archive.GetName()))
			}
		}
	}
	return slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return waits[f] })
}
