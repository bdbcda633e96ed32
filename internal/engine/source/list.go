package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/uploads"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// List returns the fragments of a source, in the order of its entries.
//
// A folder includes all its subfolders. The files of a folder or a pattern are sorted by name, folder by folder. A
// path that exists is never treated as a pattern. Folders and patterns omit names that begin with a dot or an
// underscore, unless the name is a partition, or that part of the pattern begins with the same character. Folders
// and patterns add each file only once, but a file whose own path is given several times is read several times.
//
// Links are followed, unless they form a loop or lead out of the data roots. A folder with an unfinished commit
// gives an error that matches ErrUnfinished. A zip or tar file works as a folder, so a.zip/*.csv names members of
// a.zip.
//
// A file's fragment has a path, a size and a time. An object's fragment also has a version. Sniff fills in the
// rest.
func List(ctx context.Context, src *pb.Source, o Options) ([]*workpb.Fragment, error) {
	list, err := ListNames(ctx, src, o)
	if err != nil {
		return nil, err
	}
	return list, o.Measure(ctx, list)
}

// Measure gives sizes and times to the fragments that lack them.
func (o Options) Measure(ctx context.Context, list []*workpb.Fragment) error {
	return o.each(ctx, len(list), func(i int) error {
		if list[i].GetExtent() > 0 {
			return nil
		}
		info, err := o.Roots.Stat(list[i].GetPath())
		if err != nil {
			return unreadable(list[i].GetPath(), err)
		}
		measure(list[i], info)
		return nil
	})
}

// ListNames is like List, but doesn't read the files' sizes and times. Sniff adds them, since it opens the files
// anyway.
func ListNames(ctx context.Context, src *pb.Source, o Options) ([]*workpb.Fragment, error) {
	switch r, records := src.GetRange(), src.GetRecords(); {
	case r.GetTo()-r.GetFrom() < 0:
		return nil, Problemf("range: it ends at %d, before its start %d", r.GetTo(), r.GetFrom())
	case r != nil:
		return InlineFragment(r.GetTo() - r.GetFrom()), nil
	case len(src.GetLists()) > 0:
		return InlineFragment(jobspec.Combinations(src)), nil
	case len(records) > 0:
		if i := slices.IndexFunc(records, func(r string) bool { return strings.Contains(r, "\n") }); i >= 0 {
			return nil, Problemf("records: record %d holds a newline: each is one line", i+1)
		}
		return InlineFragment(int64(len(records))), nil
	case src.GetStdin():
		return nil, Problemf("-: standard input reaches workers as a file only")
	case slices.ContainsFunc(src.GetFiles(), mayReachIntoArchive):
		return listWithMembers(ctx, src, o)
	case o.uploaded() && !slices.ContainsFunc(src.GetFiles(), location.IsURL):
		return uploadedFragments(o.Uploads), nil
	case len(src.GetFiles()) == 0:
		return nil, Problemf("source: names no files, records or range")
	}
	return listCommitted(ctx, src, o)
}

// InlineFragment returns the single fragment of an input whose records are not in a file.
func InlineFragment(records int64) []*workpb.Fragment {
	return []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: max(records, 1), Records: records, Compression: pb.Compression_COMPRESSION_NONE}}
}

// measure gives the fragment of a file its size and time. Before that, its extent is 0.
func measure(f *workpb.Fragment, info os.FileInfo) {
	f.SizeBytes, f.ModifiedUnixNanos = info.Size(), info.ModTime().UnixNano()
	f.Unit, f.Extent, f.Records = workpb.Unit_UNIT_BYTES, max(info.Size(), 1), -1
}

// listFiles lists a source once. It adds the folders that may be the output of a job to met.
func listFiles(ctx context.Context, src *pb.Source, o Options, met *outputs) ([]*workpb.Fragment, error) {
	folder, err := filepath.Abs(Below(src, "."))
	if err != nil {
		return nil, err
	}
	listings, err := listURLs(ctx, src, o, met)
	if err != nil {
		return nil, err
	}
	var list []*workpb.Fragment
	// named has each file so far. The value is true if an entry names the file by its own path.
	w, named := &walker{ctx: ctx, met: met, roots: o.Roots, withHidden: src.GetHidden(), brokenLink: o.BrokenLink, skipped: map[string]bool{}}, map[string]bool{}
	add := func(path string, isFile bool, f *workpb.Fragment) {
		again, known := named[path]
		if len(src.GetFiles()) > 1 { // a single entry can't name a file twice
			named[path] = again || isFile
		}
		if !known || again && isFile {
			list = append(list, f)
		}
	}
	uploaded := uploadedFragments(o.Uploads)
	for i, entry := range src.GetFiles() {
		switch l := listings[i]; {
		case l != nil:
			maps.Copy(w.skipped, l.skipped)
			for _, f := range l.files {
				add(f.GetPath(), l.isFile, f)
			}
		case o.uploaded(): // the client has listed the entry
			n := leadingIn(&pb.Source{Folder: src.GetFolder(), Files: []string{entry}}, uploaded)
			list, uploaded = append(list, uploaded[:n]...), uploaded[n:]
		default:
			paths, isFile, err := w.entry(entry, Below(src, entry))
			if o.unlessAwaited(err) != nil {
				return nil, err
			}
			if isFile && len(src.GetFiles()) > 1 { // a shell may have expanded a pattern
				met.addWithParents(filepath.Dir(paths[0]))
			}
			for _, path := range paths {
				add(path, isFile, &workpb.Fragment{Path: resolveCopy(path), Name: givenName(path, entry, folder)})
			}
		}
	}
	list = append(list, uploaded...)
	if o.Note != nil {
		w.noteSkipped(list, func(path string) string { return givenName(path, src.GetFiles()[0], folder) }, o.Note)
		if len(src.GetFiles()) > 1 && !o.Growing { // an incremental job reads each file once
			noteRepeated(list, o.Note)
		}
	}
	if err := o.checkCount(list); err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(list, func(f *workpb.Fragment) bool { return !utf8.ValidString(f.GetPath()) }); i >= 0 && !o.Growing {
		return nil, Problemf("%q: the name is not UTF-8 text: rename the file, or leave it out", list[i].GetPath())
	}
	return list, nil
}

func (o Options) checkCount(list []*workpb.Fragment) error {
	if len(list) > jobspec.MaxFragments && !o.Growing {
		return Problemf("%s: the source holds %d files, more than %d", list[0].Path, len(list), jobspec.MaxFragments)
	}
	return nil
}

func uploadedFragments(files *uploads.Files) (list []*workpb.Fragment) {
	for _, file := range files.Inputs() {
		list = append(list, &workpb.Fragment{Path: file.GetPath(), Name: file.GetName()})
		measure(list[len(list)-1], uploads.Info(file))
	}
	return list
}

// leadingIn returns how many fragments at the start of the list are named by a source.
func leadingIn(src *pb.Source, fragments []*workpb.Fragment) (n int) {
	scope, err := ScopeOf(src)
	for err == nil && n < len(fragments) && scope.Contains(fragments[n].GetPath()) {
		n++
	}
	return n
}

// noteSkipped reports the links, hidden files and special files that were skipped. It omits paths that are in the
// list anyway, because another entry names them.
func (w *walker) noteSkipped(list []*workpb.Fragment, nameOf func(path string) string, tell func(*pb.Note)) {
	if len(w.links) > 0 {
		tell(note.SkippedLinks.New("links", counted(len(w.links), "link", "links"), "reason", w.links[0].Error()))
	}
	for i := 0; i < len(list) && len(w.skipped) > 0; i++ {
		for path := list[i].GetPath(); len(path) > 1; path = path[:max(strings.LastIndexByte(path, '/'), 0)] {
			delete(w.skipped, path)
		}
	}
	paths := map[bool][]string{}
	for path, isHidden := range w.skipped {
		paths[isHidden] = append(paths[isHidden], path)
	}
	if some := paths[true]; len(some) > 0 {
		tell(note.SkippedHidden.New("files", counted(len(some), "hidden file or folder,", "hidden files or folders, such as"), "file", nameOf(slices.Min(some))))
	}
	if some := paths[false]; len(some) > 0 {
		tell(note.SkippedSpecial.New("files", counted(len(some), "pipe, device or link in a loop,", "pipes, devices or links in a loop, such as"), "file", nameOf(slices.Min(some))))
	}
}

// noteRepeated gives a note if a file is listed twice, because its records are then read twice.
// Overlapping shell patterns cause this.
func noteRepeated(list []*workpb.Fragment, tell func(*pb.Note)) {
	times := make(map[string]int, len(list))
	var repeated []string
	for _, f := range list {
		if times[f.GetPath()]++; times[f.GetPath()] == 2 {
			repeated = append(repeated, cmp.Or(f.GetName(), f.GetPath()))
		}
	}
	if len(repeated) > 0 {
		tell(note.RepeatedFiles.New("files", counted(len(repeated), "file is repeated,", "files are repeated, such as"), "file", repeated[0]))
	}
}

func counted(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprint(n, " ", many)
}

// givenName returns a file's path in the style of its entry: absolute, or relative to a folder. It has
// all folders that the entry names, and no others.
func givenName(path, entry, folder string) string {
	if name, ok := pipeName(path); ok {
		return name
	}
	if location.IsAbs(entry) || location.IsURL(path) {
		return path
	}
	up := ""
	for rest := filepath.Clean(entry) + "/"; strings.HasPrefix(rest, "../"); rest = rest[len("../"):] {
		up, folder = up+"../", filepath.Dir(folder)
	}
	if relative, err := filepath.Rel(folder, path); err == nil {
		return up + relative
	}
	return path
}

// Folders returns the folders whose names may give a file columns: those that the source's entry
// names or matches. The working directory and the folders above it never count.
func Folders(src *pb.Source, f *workpb.Fragment) string {
	if f.GetLake() != nil || src != nil && src.HivePartitioning != nil && !src.GetHivePartitioning() {
		return ""
	}
	folders, _ := filepath.Split(f.GetName())
	return folders
}

// copiesFolder holds a client's copies of standard input and of pipes.
const copiesFolder = "millrace-pipes"

// CopyPath returns the path below folder for the copy of a pipe. For the records of the copy, the column
// "filename" shows the pipe's name.
func CopyPath(folder, name string) string {
	return filepath.Join(folder, copiesFolder, url.QueryEscape(name))
}

// pipeName reverses CopyPath. It returns false for other paths.
func pipeName(path string) (string, bool) {
	folder, file := filepath.Split(path)
	if !strings.HasSuffix(folder, "/"+copiesFolder+"/") {
		return "", false
	}
	name, err := url.QueryUnescape(file)
	return name, err == nil && utf8.ValidString(name)
}

// resolveCopy follows the link that stands in for a copy when standard input is a file. It returns other paths
// unchanged.
func resolveCopy(path string) string {
	if _, ok := pipeName(path); ok {
		if real, err := filepath.EvalSymlinks(path); err == nil {
			return real
		}
	}
	return path
}

// entry returns the files of a source's entry, and whether the entry is itself a file. The argument place is the
// entry joined with the source's folder.
func (w *walker) entry(entry, place string) (paths []string, isFile bool, err error) {
	if entry == "" {
		return nil, false, Problemf(`"": the path is empty`)
	}
	if jobspec.IsResult(entry) {
		return nil, false, Problemf("%s: only the command line fetches an earlier job's result, as the input or a table", entry)
	}
	if err := checkPlace(place, w.roots); err != nil {
		return nil, false, outside(place, err)
	}
	if w.roots.Plain() { // skipped with data roots, because the check would look outside them
		if err := roots.CheckParents(place); err != nil {
			return nil, false, Problemf("%w", err)
		}
	}
	path, err := filepath.Abs(place)
	if err != nil {
		return nil, false, unreadable(entry, err)
	}
	none, links := "no such file or folder"+pathHint(entry), len(w.links)
	w.files = nil
	switch info, failed := w.roots.Stat(path); {
	case failed == nil && info.Mode().IsRegular():
		return []string{path}, true, nil
	case failed == nil && info.IsDir():
		none, err = "the folder holds no files (hidden ones count only with --hidden)", w.match(path, nil, nil)
	case failed == nil:
		err = Problemf("%s: is neither a file nor a folder", path)
	case hasMeta(entry) && (missing(failed) || isOutside(failed)):
		err = w.pattern(entry, place)
		none = "no file matches" + pathHint(entry) + hiddenHint(w.skipped)
	case isOutside(failed):
		err = outside(place, failed)
	case !missing(failed):
		err = unreadable(entry, failed)
	default:
		w.met.addWithParents(filepath.Dir(path))
		if _, failed := w.roots.Lstat(path); failed == nil && w.brokenLink != nil {
			w.brokenLink(path)
		} else if failed == nil {
			err = Problemf("%s: is a broken link", entry)
		}
	}
	switch {
	case err != nil || len(w.files) > 0:
		return w.files, false, err
	case len(w.links) > links:
		return nil, false, w.links[links]
	}
	return nil, false, &Problem{fmt.Errorf("%s: %s", entry, none), NoMatch}
}

// missing reports whether an error means that a path doesn't exist. That includes a path that is too long or
// passes through a file, as an odd name or a pattern may.
func missing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) ||
		errors.Is(err, syscall.ENAMETOOLONG) || errors.Is(err, syscall.EINVAL)
}

func isOutside(err error) bool { return errors.As(err, new(*roots.Outside)) }

// outside returns the problem for a path outside the worker's data roots. No worker accepts a relative path.
func outside(path string, err error) error {
	if !location.IsAbs(path) {
		return Problemf("%s: can't be used: %w", path, err)
	}
	return &Problem{err, Outside}
}

func unreadable(path string, err error) error {
	if isOutside(err) {
		return outside(path, err)
	}
	if named, ok := errors.AsType[*fs.PathError](err); ok {
		err = named.Err
	}
	return Problemf("%s: can't be read: %w", path, err)
}

// pathHint adds advice for a missing path that uses the syntax of a shell or of GNU parallel.
func pathHint(entry string) string {
	switch {
	case strings.HasPrefix(entry, "~/"):
		return ` (~ is not expanded: write the full path, or "$HOME/…" in a shell)`
	case strings.Contains(entry, "{0") && strings.Contains(entry, ".."):
		return " (one range such as {000..099} is expanded in an argument of the command, and none elsewhere: write *)"
	}
	return ""
}

// hiddenHint adds advice for a pattern without a match, if hidden names were skipped.
func hiddenHint(skipped map[string]bool) string {
	for _, isHidden := range skipped {
		if isHidden {
			return " (hidden names match only with --hidden)"
		}
	}
	return ""
}
