package planner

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

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// These name the parts of a bookmark that describe the input. Each job also stores its own version of these parts,
// under the same names.
const filesPart, columnsPart = "files", "columns"

// settleTime is how long a file must be unchanged to count as finished.
const settleTime = time.Minute

// increment is the input of an incremental job.
type increment struct {
	// earlier holds what earlier jobs have detected: the format, the CSV options and the columns. Its other fields
	// are unset. It is needed because a few new files often reveal less than all files would. For example, a field
	// may be absent, or all prices may be whole numbers.
	earlier   *workpb.Plan
	carried   *bookmarkpb.CarriedQueries // the queries whose state earlier runs have saved
	selection *bookmarkpb.FileSelection
	listing   *growingListing // nil until the source is listed
}

// selected returns the job's selection of files, or nil if the job is not incremental.
func (n *increment) selected() *bookmarkpb.FileSelection {
	if n == nil {
		return nil
	}
	return n.selection
}

// openIncrement reads the bookmark's data that an incremental job needs. It comes from earlier runs, or from the
// job's own first plan if the job is being planned again.
func (p *planner) openIncrement(ctx context.Context) (err error) {
	if !p.spec.GetIncremental() {
		return nil
	}
	n := &increment{earlier: &workpb.Plan{}, carried: &bookmarkpb.CarriedQueries{}, selection: &bookmarkpb.FileSelection{}}
	if p.bookmark.Repeats() {
		err = cmp.Or(p.bookmark.Kept(ctx, columnsPart, n.earlier), p.bookmark.Kept(ctx, filesPart, n.selection))
	} else {
		err = p.bookmark.Read(ctx, columnsPart, n.earlier)
	}
	p.increment = n
	p.source.EarlierFormat = n.earlier.GetFormat()
	return cmp.Or(err, p.bookmark.Read(ctx, carriedPart, n.carried))
}

// growingTable finds the source of an incremental job that names its inputs in a query, and lists the source's
// files. The source is the query's only table, or else the only table that is a folder or a pattern. Sizes are not
// used for this choice, because they change from run to run.
func (p *planner) growingTable(ctx context.Context, tables []*workpb.Table) (found []*workpb.Table, _ error) {
	n := p.increment
	if kept := catalog.Named(tables, n.selection.GetTable()); len(kept) > 0 {
		kept[0].Files = &workpb.Plan{Fragments: n.selection.GetFragments()}
		return kept, nil
	}
	for _, t := range tables {
		options := p.source
		options.Uploads = p.deps.Uploads.Table(t)
		if src := t.GetSource(); jobspec.ReadsPostgres(src) {
			if jobspec.ParsePostgresInput(src.GetFiles()[0]).Cursor != "" || len(tables) == 1 {
				found = append(found, t)
			}
			continue
		}
		if l, err := p.lakes.find(ctx, t.GetSource(), options); err != nil {
			return nil, err
		} else if l != nil {
			// Among several tables, one that is pinned to a version can't be the source, because it doesn't grow.
			if len(l.Choices) == 0 || len(tables) == 1 {
				t.Files = &workpb.Plan{}
				found = append(found, t)
			}
			continue
		}
		listing, err := p.listGrowing(ctx, t.GetSource(), options)
		if err != nil {
			return nil, ofTable(t, err)
		}
		grows := slices.ContainsFunc(listing.Folders, func(in *bookmarkpb.InputFolder) bool { return !in.GetOfFiles() })
		if grows || len(tables) == 1 {
			t.Files = &workpb.Plan{Fragments: listing.files}
			found = append(found, t)
			n.listing = listing
			n.selection.Table = t.GetName()
		}
	}
	if len(found) != 1 {
		return nil, processor.Fatal("--incremental can't tell which of the query's tables gets new files: " +
			"write FROM input for that table, and name its files after the query; the other tables are read whole")
	}
	return found, nil
}

// newFiles returns the fragments that an incremental job reads.
func (p *planner) newFiles(ctx context.Context) (_ []*workpb.Fragment, err error) {
	if p.bookmark.GetRetry() {
		if err = p.checkNotTakenAgain(ctx); err == nil {
			err = p.followRenames(ctx)
		}
	} else if !p.bookmark.Repeats() {
		err = p.selectFiles(ctx)
	}
	return proto.CloneOf(&workpb.Plan{Fragments: p.increment.selection.GetFragments()}).GetFragments(), err
}

// checkNotTakenAgain refuses a retry if a later run has read one of the retry's files again from the start,
// because the records could be duplicated. It checks only files that may grow. For other files, the batches detect
// this when they read them.
func (p *planner) checkNotTakenAgain(ctx context.Context) error {
	known := &bookmarkpb.KnownFiles{}
	ids := map[uint64]bool{}
	own := p.increment.selection
	if err := p.bookmark.Read(ctx, filesPart, known); err != nil {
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
func (p *planner) followRenames(ctx context.Context) error {
	own := p.increment.selection
	if len(p.deps.Uploads.Inputs()) > 0 || checkBeginnings(ctx, own, p.deps) == nil {
		return nil
	}
	s := &selector{planner: p, known: &bookmarkpb.KnownFiles{}}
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
	p.source.EarlierFormat = p.before.GetFormat()
	return nil
}

// CheckFiles fails if a file of a continued incremental job has changed other than by growing. Otherwise the job's
// finished batches would commit content that the user has since corrected.
func CheckFiles(ctx context.Context, job *workpb.JobContext, deps Deps) error {
	draft := job.GetPlan().GetBookmark()
	isContinued := job.GetSubmittedUnixNanos() != 0 && !draft.GetRetry()
	if !isContinued || draft.GetKept()[filesPart] == nil {
		return nil
	}
	d, err := bookmark.Continue(ctx, deps.Store, draft)
	if errors.Is(err, bookmark.ErrMovedOn) || err == nil && d.Head.GetMarker().GetTag() == draft.GetMarker().GetTag() {
		// Another job has committed to the bookmark, or this job has. The commit stage handles both cases.
		return nil
	}
	own := &bookmarkpb.FileSelection{}
	if err == nil {
		err = d.Kept(ctx, filesPart, own)
	}
	mayBeInput := func(u *pb.Upload) bool { return !u.GetProgram() && (!u.GetTable() || own.GetTable() != "") }
	// Skip the check if the input may be uploaded, because uploads can't change.
	if err != nil || slices.ContainsFunc(job.GetUploads(), mayBeInput) {
		return err
	}
	return checkBeginnings(ctx, own, deps)
}

// checkBeginnings fails unless each selected file still begins with the same bytes as when the job was planned.
func checkBeginnings(ctx context.Context, own *bookmarkpb.FileSelection, deps Deps) error {
	return source.Options{Roots: deps.Roots}.ForEach(ctx, own.GetFragments(), func(i int) error {
		return source.CheckBeginning(ctx, own.GetFragments()[i], own.GetFiles()[i], deps.Roots)
	})
}

// leaveInput reports input that the job leaves unread until the user decides what to do. It adds the note, and
// marks the job as partial.
func (p *planner) leaveInput(n *pb.Note) {
	p.addNote(n)
	p.plan.LeavesInput = true
}

func refusal(n *pb.Note) error { return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, n) }

// growingListing is the listing of an input that gets new files.
type growingListing struct {
	*source.Inputs
	files []*workpb.Fragment
}

// listGrowing lists each of a source's files once. It skips the paths that no job can read, and the job's own files.
func (p *planner) listGrowing(ctx context.Context, src *pb.Source, o source.Options) (*growingListing, error) {
	var brokenLinks, misnamed []string
	o.Growing = true
	o.BrokenLink = func(path string) { brokenLinks = append(brokenLinks, path) }
	src, files, err := listArchivesWhole(ctx, src, o)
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
		p.addNote(note.BrokenLinks.New("links", suchAs(n, "broken link", "broken links"), "file", strconv.Quote(brokenLinks[0])))
	}
	if n := len(misnamed); n > 0 {
		p.leaveInput(note.MisnamedFiles.New("files", suchAs(n, "file whose path is not UTF-8", "files whose paths are not UTF-8"), "file", strconv.Quote(misnamed[0])))
	}
	if err := p.leaveOutOwnFiles(l, o); err != nil {
		return nil, err
	}
	l.files = p.withoutCompanions(src, l.files)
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
func (p *planner) checkInputsExist(l *growingListing, known *bookmarkpb.KnownFiles) error {
	for _, in := range l.Folders {
		if location.IsURL(in.GetPath()) || len(p.deps.Uploads.Inputs()) > 0 {
			continue
		}
		path := in.GetPath()
		if slices.ContainsFunc(known.GetFiles(), func(k *bookmarkpb.KnownFile) bool { return k.GetPath() == in.GetPath() }) {
			path = filepath.Dir(path)
		}
		if _, err := p.deps.Roots.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return processor.InputGone("the input %s doesn't exist: check its name, or mount or create it", in.GetPath()).WithKind(note.InputNotFound)
		}
	}
	return nil
}

// suchAs returns a phrase such as "1 file," or "3 files, such as". A note continues it with the first name.
func suchAs(n int, one, many string) string {
	if n == 1 {
		return "1 " + one + ","
	}
	return strconv.Itoa(n) + " " + many + ", such as"
}

// leaveOutOwnFiles removes the files of the job's output and of the store from a listing. Each run would otherwise
// find new files there.
func (p *planner) leaveOutOwnFiles(l *growingListing, o source.Options) error {
	if to, listed := p.realSpec().GetSink().GetFiles(), len(l.files); to != nil {
		if err := l.leaveOut(to.GetFolder(), "output folder", o); err != nil {
			return err
		}
		isFirstRun := p.bookmark.GetBaseTag() == ""
		if isFirstRun && to.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && len(l.files) < listed {
			return processor.Fatal("the output folder %s holds files of the input, which --overwrite would remove: "+
				"name another folder, or delete them if they are earlier output", to.GetFolder())
		}
	}
	for _, folder := range p.deps.OwnFolders {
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
	return source.IsObject(f) || time.Since(time.Unix(0, f.GetModifiedUnixNanos())).Abs() >= settleTime
}

// withoutUnfinishedArchives leaves out compressed files that are still being written. Such a file has just
// changed, and its uncompressed original still exists. Once the original is gone, the compressed file counts as
// the renamed original. A job with one output per input file leaves out nothing, because it replaces an output
// when the input changes.
func (p *planner) withoutUnfinishedArchives(ctx context.Context, l *growingListing) []*workpb.Fragment {
	files := slices.Clone(l.files)
	if p.hasFilePerInput() {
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
				p.addNote(note.WaitingInput.New("what", archive.GetName()))
			}
		}
	}
	return slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return waits[f] })
}
