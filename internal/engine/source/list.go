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
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// List returns the fragments of a source, in the order of the source's entries. An entry is a file, a folder or a
// pattern.
//
// A folder includes all its subfolders. The files of a folder or a pattern are sorted by name, folder by folder,
// except that rotated logs precede their successor (see sortRotatedLogsFirst). A path that exists is never treated as a
// pattern. Folders and patterns add each file only once, but a file whose own path is given several times is read
// several times.
//
// Folders and patterns skip hidden names, which begin with a dot or an underscore. A hidden name is not skipped if
// it is a partition, or if the matching part of the pattern begins with the same character.
//
// Links are followed, unless they form a loop or lead out of the data roots. A folder with an unfinished commit
// gives an error that matches ErrUnfinishedCommit. A zip or tar file works as a folder, so a.zip/*.csv names members of
// a.zip.
//
// In the output of a Spark stream, only committed files are listed, unless the source is a single file.
//
// An entry without files is an error, unless it is a folder with a _SUCCESS file, which holds an empty result.
//
// A file's fragment has a path, a size and a time. An object's fragment also has a version. Sniff fills in the
// rest.
func List(ctx context.Context, src *pb.Source, o Options) ([]*workpb.Fragment, error) {
	list, err := ListWithoutStats(ctx, src, o)
	if err != nil {
		return nil, err
	}
	return list, o.FillFileStats(ctx, list)
}

// FillFileStats fills in the file size and modification time of each fragment that lacks them.
func (o Options) FillFileStats(ctx context.Context, list []*workpb.Fragment) error {
	return o.runInParallel(ctx, len(list), func(i int) error {
		if list[i].GetExtent() > 0 { // already filled in
			return nil
		}
		info, err := o.Roots.Stat(list[i].GetPath())
		if err != nil {
			return RecordIOError(ctx, unreadablePathError(list[i].GetPath(), err))
		}
		setFileStats(list[i], info)
		return nil
	})
}

// ListWithoutStats is like List, but doesn't read the files' sizes and times. Sniff adds them, since it opens the files
// anyway.
func ListWithoutStats(ctx context.Context, src *pb.Source, o Options) ([]*workpb.Fragment, error) {
	switch r, records := src.GetRange(), src.GetRecords(); {
	case r.GetTo()-r.GetFrom() < 0:
		return nil, InputErrorf("range: it ends at %d, before its start %d", r.GetTo(), r.GetFrom())
	case r != nil:
		return InlineFragment(r.GetTo() - r.GetFrom()), nil
	case len(src.GetLists()) > 0:
		return InlineFragment(jobspec.CountListCombinations(src)), nil
	case len(records) > 0:
		if i := slices.IndexFunc(records, func(r string) bool { return strings.Contains(r, "\n") }); i >= 0 {
			return nil, InputErrorf("records: record %d holds a newline: each record must be one line", i+1)
		}
		return InlineFragment(int64(len(records))), nil
	case src.GetStdin():
		return nil, InputErrorf("-: workers can't read standard input directly: save it to a file, and use that as the input")
	case slices.ContainsFunc(src.GetFiles(), mayNameArchiveMembers):
		return listWithArchiveMembers(ctx, src, o)
	case o.hasUploadedInputs() && !slices.ContainsFunc(src.GetFiles(), location.IsURL):
		return uploadedFragments(o.Uploads), nil
	case len(src.GetFiles()) == 0:
		return nil, InputErrorf("source: names no files, records or range")
	}
	return listCommittedFiles(ctx, src, o)
}

// InlineFragment returns the single fragment of an input whose records are not in a file.
func InlineFragment(records int64) []*workpb.Fragment {
	return []*workpb.Fragment{
		{Unit: workpb.Unit_UNIT_RECORDS, Extent: max(records, 1), Records: records, Compression: pb.Compression_COMPRESSION_NONE},
	}
}

// setFileStats copies a file's size and modification time into its fragment. Until then, the fragment's extent is 0.
func setFileStats(f *workpb.Fragment, info os.FileInfo) {
	f.SizeBytes = info.Size()
	f.ModifiedUnixNanos = info.ModTime().UnixNano()
	f.Unit = workpb.Unit_UNIT_BYTES
	f.Extent = max(info.Size(), 1)
	f.Records = -1
}

// listFilesOnce lists a source once, without retrying for concurrent commits. It adds the folders that may be a job's
// output to commits, which the caller checks afterwards.
func listFilesOnce(ctx context.Context, src *pb.Source, o Options, commits *commitDetector) ([]*workpb.Fragment, error) {
	folder, err := filepath.Abs(JoinSourceFolder(src, "."))
	if err != nil {
		return nil, err
	}
	listings, err := listURLs(ctx, src, o, commits)
	if err != nil {
		return nil, err
	}

	w := &fileWalker{
		ctx: ctx, commits: commits, roots: o.Roots, skippedPaths: map[string]bool{},
		includeHidden: src.GetHidden(), onBrokenSymlink: o.OnBrokenSymlink,
	}

	// isExplicitByPath has a key for each file found so far. The value is true if the source gives the file's own path,
	// rather than a folder or a pattern. A file is listed again only if both mentions are explicit.
	var list []*workpb.Fragment
	isExplicitByPath := map[string]bool{}
	add := func(path string, isFile bool, f *workpb.Fragment) {
		wasExplicit, known := isExplicitByPath[path]
		if isFile || len(src.GetFiles()) > 1 { // in a single folder or pattern, no file can occur twice
			isExplicitByPath[path] = wasExplicit || isFile
		}
		if !known || wasExplicit && isFile {
			list = append(list, f)
		}
	}

	uploaded := uploadedFragments(o.Uploads)
	for i, entry := range src.GetFiles() {
		switch l := listings[i]; {
		case l != nil:
			maps.Copy(w.skippedPaths, l.skippedHidden)
			for _, f := range l.files {
				add(f.GetPath(), l.isSingleObject, f)
			}
		case o.hasUploadedInputs(): // the client has already listed this path and uploaded its files
			n := countLeadingInScope(&pb.Source{Folder: src.GetFolder(), Files: []string{entry}}, uploaded)
			list = append(list, uploaded[:n]...)
			uploaded = uploaded[n:]
		default:
			paths, isFile, err := w.listPathOrPattern(entry, JoinSourceFolder(src, entry))
			if o.ignoreNoMatchIfGrowing(err) != nil {
				return nil, err
			}
			// Several file names may be a shell's expansion of a pattern, so check their folder for commits, as
			// for a pattern.
			if isFile && len(src.GetFiles()) > 1 {
				commits.addFolderAndParents(filepath.Dir(paths[0]))
			}
			for _, path := range paths {
				add(path, isFile, &workpb.Fragment{Path: resolvePipeCopyLink(path), Name: userFacingPath(path, entry, folder)})
			}
		}
	}
	list = append(list, uploaded...)

	if o.OnNote != nil {
		w.warnSkippedPaths(list, func(path string) string { return userFacingPath(path, src.GetFiles()[0], folder) }, o.OnNote)
		// Warn about repeated files, except in an incremental job, which reads each file only once.
		if len(src.GetFiles()) > 1 && !o.IsGrowingInput {
			warnRepeatedFiles(list, o.OnNote)
		}
	}

	list, err = o.dropUncommittedSparkFiles(ctx, list, isExplicitByPath)
	if err != nil {
		return nil, err
	}

	if err := o.checkFileCountLimit(list); err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(list, func(f *workpb.Fragment) bool { return !utf8.ValidString(f.GetPath()) }); i >= 0 && !o.IsGrowingInput {
		return nil, InputErrorf("%q: the name is not UTF-8 text: rename the file, or leave it out", list[i].GetPath())
	}
	return list, nil
}

func (o Options) checkFileCountLimit(list []*workpb.Fragment) error {
	if len(list) > jobspec.MaxFragments && !o.IsGrowingInput {
		return InputErrorf("%s: the source holds %d files, more than %d", list[0].Path, len(list), jobspec.MaxFragments)
	}
	return nil
}

func uploadedFragments(files *uploads.JobFiles) (list []*workpb.Fragment) {
	for _, file := range files.Inputs() {
		if filepath.Base(file.GetPath()) == SuccessFileName && file.GetName() == EmptyResultUploadName {
			continue
		}
		list = append(list, &workpb.Fragment{Path: file.GetPath(), Name: file.GetName()})
		setFileStats(list[len(list)-1], uploads.FileInfo(file))
	}
	return list
}

// EmptyResultUploadName is the name under which a client uploads the _SUCCESS file of a folder without data files. The
// upload keeps the workers from looking for the folder themselves, and is not listed as an input.
const EmptyResultUploadName = "(empty result)"

// countLeadingInScope returns how many consecutive fragments at the start of the list match the source's paths.
func countLeadingInScope(src *pb.Source, fragments []*workpb.Fragment) (n int) {
	scope, err := NewPathScope(src)
	for err == nil && n < len(fragments) && scope.Contains(fragments[n].GetPath()) {
		n++
	}
	return n
}

// warnSkippedPaths reports the links, hidden files and special files that were skipped. It omits paths that are in the
// list anyway, because another entry names them.
func (w *fileWalker) warnSkippedPaths(list []*workpb.Fragment, nameOf func(path string) string, notify func(*pb.Note)) {
	if len(w.escapingSymlinkErrors) > 0 {
		notify(note.SkippedLinks.New("links", note.FormatCount(int64(len(w.escapingSymlinkErrors)), "link"), "reason", w.escapingSymlinkErrors[0].Error()))
	}

	// A path was not skipped after all if it is a listed file, or one of its ancestors.
	for i := 0; i < len(list) && len(w.skippedPaths) > 0; i++ {
		for path := list[i].GetPath(); len(path) > 1; path = path[:max(strings.LastIndexByte(path, '/'), 0)] {
			delete(w.skippedPaths, path)
		}
	}

	paths := map[bool][]string{} // keyed by whether the path is hidden
	for path, isHidden := range w.skippedPaths {
		// Neither is ever data: macOS puts .DS_Store into any folder, and the listing has read Spark's log.
		if name := filepath.Base(path); name != ".DS_Store" && name != sparkStreamOutputFormat.logFolder {
			paths[isHidden] = append(paths[isHidden], path)
		}
	}
	if some := paths[true]; len(some) > 0 {
		notify(note.SkippedHidden.New("files", note.FormatCountSuchAs(len(some), "hidden file or folder", "hidden files or folders"), "file", nameOf(slices.Min(some))))
	}
	if some := paths[false]; len(some) > 0 {
		notify(note.SkippedSpecial.New("files", note.FormatCountSuchAs(len(some), "pipe, device or link in a loop", "pipes, devices or links in a loop"), "file", nameOf(slices.Min(some))))
	}
}

// warnRepeatedFiles emits a note if a file is listed twice, because its records are then read twice. The usual cause is
// overlapping shell patterns.
func warnRepeatedFiles(list []*workpb.Fragment, notify func(*pb.Note)) {
	times := make(map[string]int, len(list))
	var repeated []string
	for _, f := range list {
		times[f.GetPath()]++
		if times[f.GetPath()] == 2 {
			repeated = append(repeated, cmp.Or(f.GetName(), f.GetPath()))
		}
	}
	if len(repeated) > 0 {
		notify(note.RepeatedFiles.New("files", note.FormatCountSuchAs(len(repeated), "file is repeated", "files are repeated"), "file", repeated[0]))
	}
}

// userFacingPath returns a file's path as the user would write it. If the source's entry is an absolute path, the
// result is absolute. Otherwise the result is relative to folder, and begins with the same "../" elements as the
// entry.
func userFacingPath(path, entry, folder string) string {
	if name, ok := pipeNameFromCopyPath(path); ok {
		return name
	}
	if location.IsAbs(entry) || location.IsURL(path) {
		return path
	}

	up := ""
	for rest := filepath.Clean(entry) + "/"; strings.HasPrefix(rest, "../"); rest = rest[len("../"):] {
		up += "../"
		folder = filepath.Dir(folder)
	}
	if relative, err := filepath.Rel(folder, path); err == nil {
		return up + relative
	}
	return path
}

// HivePartitionPath returns the part of a file's path from which columns such as year=2026 may be taken. This part has
// only the folders that the source's path names or matches. It never includes the working directory or the folders
// above it.
func HivePartitionPath(src *pb.Source, f *workpb.Fragment) string {
	if f.GetLake() != nil || src != nil && src.HivePartitioning != nil && !src.GetHivePartitioning() {
		return ""
	}
	folders, _ := filepath.Split(f.GetName())
	return folders
}

// pipeCopiesFolder is the name of the folder in which a client stores its copies of standard input and of pipes.
const pipeCopiesFolder = "millrace-pipes"

// PipeCopyPath returns the path, below folder, at which to store the copy of the named pipe. When the copy is read,
// the column "filename" shows the pipe's name instead of this path.
func PipeCopyPath(folder, name string) string {
	return filepath.Join(folder, pipeCopiesFolder, url.QueryEscape(name))
}

// pipeNameFromCopyPath reverses PipeCopyPath. It returns false for other paths.
func pipeNameFromCopyPath(path string) (string, bool) {
	folder, file := filepath.Split(path)
	if !strings.HasSuffix(folder, "/"+pipeCopiesFolder+"/") {
		return "", false
	}
	name, err := url.QueryUnescape(file)
	return name, err == nil && utf8.ValidString(name)
}

// resolvePipeCopyLink returns the real file behind the copy of standard input. If standard input is a regular file,
// that copy is only a link to it. Other paths are returned unchanged.
func resolvePipeCopyLink(path string) string {
	if _, ok := pipeNameFromCopyPath(path); ok {
		if real, err := filepath.EvalSymlinks(path); err == nil {
			return real
		}
	}
	return path
}

// listPathOrPattern returns the files that one path or pattern of a source names. It also reports whether the path is
// itself a file. The argument joinedPath is the path joined with the source's folder.
func (w *fileWalker) listPathOrPattern(entry, joinedPath string) (paths []string, isFile bool, err error) {
	if entry == "" {
		return nil, false, InputErrorf(`"": the path is empty`)
	}
	if err := checkPathWithinRoots(joinedPath, w.roots); err != nil {
		return nil, false, outsideDataRootsError(joinedPath, err)
	}
	// Check the parents only if there are no data roots, because the check would look outside the roots.
	if w.roots.AllowsAllLocalPaths() {
		if err := dataroots.CheckDotDotAfterSymlink(joinedPath); err != nil {
			return nil, false, InputErrorf("%w", err)
		}
	}
	path, err := filepath.Abs(joinedPath)
	if err != nil {
		return nil, false, unreadablePathError(entry, err)
	}

	noMatchReason := "no such file or folder" + shellSyntaxHint(entry)
	earlierLinkErrors := len(w.escapingSymlinkErrors)
	w.files = nil
	isFolder := false
	switch info, statErr := w.roots.Stat(path); {
	case statErr == nil && info.Mode().IsRegular():
		return []string{path}, true, nil
	case statErr == nil && info.IsDir():
		isFolder = true
		noMatchReason = "the folder holds no files (hidden ones count only with --hidden)"
		err = w.addMatchingFiles(path, nil, nil)
	case statErr == nil:
		err = InputErrorf("%s: is neither a file nor a folder", path)
	case hasGlobMeta(entry) && (isNotExist(statErr) || isOutsideDataRoots(statErr)):
		err = w.addGlobMatches(entry, joinedPath)
		noMatchReason = "no file matches" + shellSyntaxHint(entry) + hiddenFilesHint(w.skippedPaths)
	case dataroots.IsBrokenLink(statErr) && w.onBrokenSymlink != nil:
		w.onBrokenSymlink(path)
	case isOutsideDataRoots(statErr):
		err = outsideDataRootsError(joinedPath, statErr)
	case !isNotExist(statErr):
		err = RecordIOError(w.ctx, unreadablePathError(entry, statErr))
	default: // nothing exists at this path, although a commit in progress may be about to create it
		w.commits.addFolderAndParents(filepath.Dir(path))
		isBrokenLink := w.isBrokenLink(path)
		if isBrokenLink && w.onBrokenSymlink != nil {
			w.onBrokenSymlink(path)
		} else if isBrokenLink {
			err = InputErrorf("%s: is a broken link", entry)
		}
	}

	switch {
	case err != nil || len(w.files) > 0:
		return sortRotatedLogsFirst(w.files, func(path string) string { return path }), false, err
	case len(w.escapingSymlinkErrors) > earlierLinkErrors: // the only matches were links that lead out of the data roots
		return nil, false, w.escapingSymlinkErrors[earlierLinkErrors]
	}
	if isFolder {
		if _, err := w.roots.Stat(filepath.Join(path, SuccessFileName)); err == nil { // a job has committed an empty result
			return nil, false, nil
		}
	}
	return nil, false, &InputError{fmt.Errorf("%s: %s", entry, noMatchReason), NoMatchingFiles}
}

// isNotExist reports whether an error means that a path doesn't exist. This includes the errors for a path that is
// too long or that passes through a file. A pattern or an unusual name can cause these errors when it is tried as
// a path.
func isNotExist(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) ||
		errors.Is(err, syscall.ENAMETOOLONG) || errors.Is(err, syscall.EINVAL)
}

func isOutsideDataRoots(err error) bool { return errors.As(err, new(*dataroots.DeniedPathError)) }

// outsideDataRootsError returns the InputError for a path outside the worker's data roots. For a relative path the
// error is final, because no other worker would accept the path either.
func outsideDataRootsError(path string, err error) error {
	if !location.IsAbs(path) {
		return InputErrorf("%s: can't be used: %w", path, err)
	}
	return &InputError{err, OutsideDataRoots}
}

func unreadablePathError(path string, err error) error {
	if isOutsideDataRoots(err) {
		return outsideDataRootsError(path, err)
	}
	if named, ok := errors.AsType[*fs.PathError](err); ok {
		err = named.Err
	}
	return InputErrorf("%s: can't be read: %w", path, err)
}

// shellSyntaxHint returns advice for the error about a missing path, if the path seems to use the syntax of a shell or
// of GNU parallel.
func shellSyntaxHint(entry string) string {
	switch {
	case strings.HasPrefix(entry, "~/"):
		return ` (~ is not expanded: write the full path, or "$HOME/…" in a shell)`
	case strings.Contains(entry, "{0") && strings.Contains(entry, ".."):
		return " (a range such as {000..099} is expanded only in a command-line argument, and only once per argument: use * instead)"
	}
	return ""
}

// hiddenFilesHint returns advice for the error about a pattern that matches nothing, if hidden names were skipped.
func hiddenFilesHint(skipped map[string]bool) string {
	for _, isHidden := range skipped {
		if isHidden {
			return " (hidden names match only with --hidden)"
		}
	}
	return ""
}
