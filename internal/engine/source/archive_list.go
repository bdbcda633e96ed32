package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/bmatcuk/doublestar/v4"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lists source paths that reach into archives, such as 2026/*.zip/*.csv. Such a path is ambiguous, because
// a.zip may be an archive or an ordinary folder. It is therefore listed as an ordinary path first. Then, for each
// element that is named like an archive, the matching archives are opened and the rest of the path is matched against
// their members. Each matching member becomes a fragment of its own.

// ContainingFile returns the archive that contains f, or f itself if it is not a member of an archive.
func ContainingFile(f *workpb.Fragment) *workpb.Fragment {
	return cmp.Or(f.GetMember().GetArchive(), f)
}

// HasValidMemberPath reports whether a member's path has the form that List gives it: the archive's path, followed
// by a name.
func HasValidMemberPath(f *workpb.Fragment) bool {
	archive := f.GetMember().GetArchive().GetPath()
	name, found := strings.CutPrefix(f.GetPath(), location.WithoutQuery(archive)+"/")
	return found && IsArchive(archive) && fs.ValidPath(name)
}

// memberSelectionHint returns advice for an error message on how to select members of the archive that contains f. It
// returns "" if f is not in an archive.
func memberSelectionHint(f *workpb.Fragment) string {
	if f.GetMember() == nil {
		return ""
	}
	return fmt.Sprintf("\nA path or a pattern may reach into the archive, as in '%[1]s/**/*.csv'. "+
		"To list its members: millrace run --format files 'SELECT path, size FROM input' '%[1]s/'", ContainingFile(f).GetName())
}

// archivePath is a source path that names files inside archives, split into two parts. For example, 2026/*.zip/*.csv
// splits into 2026/*.zip and *.csv.
type archivePath struct {
	archivePattern string // the path or pattern of the archives
	memberPattern  string // the path or pattern inside each archive; empty for all members
}

// matchesArchive reports whether the listed file f is one of the archives that archivePattern names. It is false for a
// file inside a folder that merely has an archive's name, such as a.zip/.
func (p archivePath) matchesArchive(f *workpb.Fragment) bool {
	last := location.Base(p.archivePattern)
	return location.Base(f.GetPath()) == last || doublestar.MatchUnvalidated(last, location.Base(f.GetPath()))
}

// WithoutMemberPattern takes a source whose only path names files inside archives, such as *.zip/*.csv. It returns a
// source that names the archives themselves, here *.zip. For any other source it returns nil.
func WithoutMemberPattern(src *pb.Source) *pb.Source {
	if len(src.GetFiles()) != 1 || !mayNameArchiveMembers(src.GetFiles()[0]) {
		return nil
	}
	packed := proto.CloneOf(src)
	packed.Files[0] = splitArchivePath(src.GetFiles()[0])[0].archivePattern
	return packed
}

// MemberPattern returns the part of a source's path that names archive members, such as *.csv in *.zip/*.csv. The
// argument files is the result of listing WithoutMemberPattern(src). MemberPattern returns false unless all these files
// are archives that the path names.
func MemberPattern(src *pb.Source, files []*workpb.Fragment) (name string, ok bool) {
	if WithoutMemberPattern(src) == nil {
		return "", false
	}
	path := splitArchivePath(src.GetFiles()[0])[0]
	return path.memberPattern, !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return !path.matchesArchive(f) })
}

// splitArchivePath returns all ways to split a source path into an archive part and a member part. There may be
// several, because a folder may be named like an archive.
func splitArchivePath(entry string) (paths []archivePath) {
	start := len(entry) - len(location.Parse(entry).Key)
	for i := start; i < len(location.WithoutQuery(entry)); i++ {
		if entry[i] == '/' && IsArchive(entry[:i]) {
			paths = append(paths, archivePath{entry[:i], strings.TrimLeft(entry[i:], "/")})
		}
	}
	return paths
}

func mayNameArchiveMembers(entry string) bool { return len(splitArchivePath(entry)) > 0 }

// listWithArchiveMembers is like listCommittedFiles, but for a source whose paths may name files inside archives.
func listWithArchiveMembers(ctx context.Context, src *pb.Source, o Options) (list []*workpb.Fragment, _ error) {
	isExplicitByPath := map[string]bool{} // as in listFilesOnce
	one := proto.CloneOf(src)
	for _, entry := range src.GetFiles() {
		one.Files = []string{entry}
		found, err := listPathWithMembers(ctx, one, o)
		if o.ignoreNoMatchIfGrowing(err) != nil {
			return nil, err
		}

		// A file is listed again only if the source gives its exact path both times.
		isFile := len(found) == 1 && found[0].GetName() == location.Clean(entry)
		for _, f := range found {
			if wasExplicit, known := isExplicitByPath[f.GetPath()]; !known || wasExplicit && isFile {
				list = append(list, f)
			}
			isExplicitByPath[f.GetPath()] = isExplicitByPath[f.GetPath()] || isFile
		}
		if err := o.checkFileCountLimit(list); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// listPathWithMembers lists the files and archive members for a source that has exactly one path or pattern.
func listPathWithMembers(ctx context.Context, one *pb.Source, o Options) ([]*workpb.Fragment, error) {
	entry := one.GetFiles()[0]
	list, listErr := listPathWithoutMembers(ctx, one, entry, o)

	quiet := o
	quiet.OnNote = nil
	for _, path := range splitArchivePath(entry) {
		isNamed := path.matchesArchive
		isPattern := hasGlobMeta(path.archivePattern)
		// Remove the archives themselves from the list. A local listing ignores a trailing slash, so it returns
		// a.zip for a.zip/.
		if path.memberPattern == "" && (isPattern || len(list) == 1) {
			list = slices.DeleteFunc(list, isNamed)
		}
		if isFolder := len(list) > 0 && !isPattern; isFolder {
			continue
		}

		found, err := listPathWithoutMembers(ctx, one, path.archivePattern, quiet)
		if err != nil && !isNoMatch(err) && len(list) == 0 {
			return nil, err
		}
		archives := slices.DeleteFunc(found, func(f *workpb.Fragment) bool { return !isNamed(f) })
		if len(archives) == 0 {
			continue
		}

		if !o.ListArchivesAsFiles {
			if archives, err = ListArchiveMembers(ctx, one, archives, path.memberPattern, o); err != nil {
				return nil, err
			}
		}
		// Archives were found, so the error of the ordinary listing no longer matters. However, keep a pattern's other
		// errors, because the pattern may also match a folder that can't be listed.
		list = append(list, archives...)
		if !isPattern || isNoMatch(listErr) {
			listErr = nil
		}
	}
	return list, listErr
}

func isNoMatch(err error) bool {
	problem, ok := errors.AsType[*InputError](err)
	return ok && problem.Kind == NoMatchingFiles
}

// listPathWithoutMembers lists one path or pattern with the options of src. It doesn't look inside archives.
func listPathWithoutMembers(ctx context.Context, src *pb.Source, entry string, o Options) ([]*workpb.Fragment, error) {
	src = &pb.Source{Folder: src.GetFolder(), Hidden: src.GetHidden(), Format: src.GetFormat(), Files: []string{entry}}
	if !o.hasUploadedInputs() || location.IsURL(entry) {
		return listCommittedFiles(ctx, src, o)
	}
	scope, err := newScopeWithoutArchives(src)
	if err != nil {
		return nil, err
	}
	// Drop duplicates, because several of the source's paths may name the same file.
	seen := map[string]bool{}
	return slices.DeleteFunc(uploadedFragments(o.Uploads), func(f *workpb.Fragment) bool {
		wasSeen := seen[f.GetPath()]
		seen[f.GetPath()] = true
		return wasSeen || !scope.Contains(f.GetPath())
	}), nil
}

// ListArchiveMembers lists the members of the archives that match name. As in List, name may be a file, a folder or a
// pattern. An empty name matches all members.
func ListArchiveMembers(
	ctx context.Context, src *pb.Source, archives []*workpb.Fragment, name string, o Options,
) ([]*workpb.Fragment, error) {
	if o.FlagForbiddingArchives != "" {
		return nil, InputErrorf("%s: %s can't read the members of an archive: unpack it into a folder, and read that", archives[0].GetPath(), o.FlagForbiddingArchives)
	}
	if err := o.FillFileStats(ctx, archives); err != nil {
		return nil, err
	}

	all := make([]*memberLister, len(archives))
	total := new(atomic.Int64)
	err := o.ForEachFragment(ctx, archives, func(i int) error {
		all[i] = newMemberLister(archives[i], name, src.GetHidden(), total)
		if err := o.forEachMember(ctx, all[i].archive, all[i].addIfMatching); err != nil {
			return err
		}
		return all[i].sortAndValidate()
	})
	if err != nil {
		return nil, err
	}

	var list []*workpb.Fragment
	w := &fileWalker{skippedPaths: map[string]bool{}}
	for _, l := range all {
		list = append(list, l.members...)
		if o.OnNote != nil {
			for _, name := range l.skippedHidden {
				w.skippedPaths[l.archive.GetName()+"/"+name] = true
			}
		}
	}

	if len(list) == 0 {
		return nil, InputErrorf("%s: %s", archives[0].GetName()+"/"+name, all[0].noMatchReason())
	}
	if o.OnNote != nil {
		w.warnSkippedPaths(nil, func(name string) string { return name }, o.OnNote)
	}
	return list, nil
}

// memberLister chooses the members of one archive.
type memberLister struct {
	archive          *workpb.Fragment
	rawPattern       string
	patterns         []objectKeyPattern
	totalMemberCount *atomic.Int64 // the number of members in all archives

	members            []*workpb.Fragment
	unpackedBytes      int64    // the total size of members
	skippedHidden      []string // hidden names
	firstUnmatchedName string   // the first member that didn't match, for error messages
	lakeLogMember      string   // the name of a member that lakeLogPathRegexp matches
}

func newMemberLister(archive *workpb.Fragment, name string, withHidden bool, total *atomic.Int64) *memberLister {
	l := &memberLister{
		archive: proto.CloneOf(archive), rawPattern: name,
		patterns: []objectKeyPattern{newFolderKeyPattern(name)}, totalMemberCount: total,
	}
	if hasGlobMeta(name) && doublestar.ValidatePattern(name) {
		l.patterns = append(l.patterns, parseKeyPatterns(name)...)
	}
	for i := range l.patterns {
		l.patterns[i].includeHidden = withHidden
	}
	return l
}

// matchAndRecordHidden reports whether a member's name matches the pattern. It records names that are skipped only
// because they are hidden.
func (l *memberLister) matchAndRecordHidden(name string) bool {
	skipped := ""
	for _, p := range l.patterns {
		matches, hidden := p.match(name)
		skipped = cmp.Or(skipped, hidden)
		if matches {
			return true
		}
	}

	if name != l.rawPattern && skipped != "" && len(l.skippedHidden) < jobspec.MaxFragments {
		l.skippedHidden = append(l.skippedHidden, skipped)
	}
	return name == l.rawPattern
}

// lakeLogPathRegexp matches the paths of files in the log of a table format such as Delta; see lakeFormat.
var lakeLogPathRegexp = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(^|/)(_delta_log/|\.hoodie/|metadata/[^/]*\.metadata\.json)`)
})

// addIfMatching adds a member to l.members if it matches the pattern, and enforces the limits on size and count.
func (l *memberLister) addIfMatching(a archiveEntry) error {
	if l.lakeLogMember == "" && lakeLogPathRegexp().MatchString(a.name) {
		l.lakeLogMember = a.name
	}
	if isMacMetadata(a.name) {
		return nil
	}

	// A link counts as a match if matching files could lie below it. It then fails the listing instead of hiding them.
	mayHideFiles := a.isLink && (l.matchAndRecordHidden(a.name+"/") || strings.HasPrefix(l.rawPattern, a.name+"/"))
	if !mayHideFiles && !l.matchAndRecordHidden(a.name) {
		l.firstUnmatchedName = cmp.Or(l.firstUnmatchedName, a.name)
		return nil
	}

	if err := a.checkReadable(l.archive); err != nil {
		return err
	}
	l.unpackedBytes += a.unpackedBytes
	if l.unpackedBytes > maxUnpackedBytes(l.archive) {
		return zipBombError(l.archive)
	}
	if l.totalMemberCount.Add(1) > jobspec.MaxFragments {
		return InputErrorf("%s: the source holds more than %d files: give them in several jobs", l.archive.GetPath(), jobspec.MaxFragments)
	}

	a.location.Archive = l.archive
	l.members = append(l.members, &workpb.Fragment{
		Path: location.WithoutQuery(l.archive.GetPath()) + "/" + a.name, Name: l.archive.GetName() + "/" + a.name, Member: a.location,
		SizeBytes: a.unpackedBytes, ModifiedUnixNanos: l.archive.GetModifiedUnixNanos(), Version: l.archive.GetVersion(),
		Unit: workpb.Unit_UNIT_BYTES, Extent: max(a.unpackedBytes, 1), Records: -1,
	})
	return nil
}

// sortAndValidate sorts the members in the same order as the files of a folder. It then makes the checks that need the
// whole list.
func (l *memberLister) sortAndValidate() error {
	if len(l.members) == 0 {
		return nil
	}

	// The members are still in stored order here. Record the range that they span, so that only this part of a
	// compressed tar file needs an unpacked copy.
	if first, last := l.members[0], l.members[len(l.members)-1]; jobspec.IsCompressed(l.archive.GetCompression()) {
		for _, f := range l.members {
			f.Member.ListedFrom = first.Member.Offset
			f.Member.ListedTo = last.Member.Offset + last.SizeBytes
		}
	}

	slices.SortFunc(l.members, func(a, b *workpb.Fragment) int { return compareInWalkOrder(a.Path, b.Path) })
	for i, f := range l.members {
		switch {
		case i > 0 && f.GetPath() == l.members[i-1].GetPath():
			return InputErrorf("%s: the archive has two members with this name: unpack it, which keeps the later one", f.GetPath())
		// As in CheckNotInLakeTable, a table's data file may be read only if the source names it exactly.
		case l.lakeLogMember != "" && IsLakeFileFormat(FormatByExtension(f.GetPath())) &&
			f.GetName() != l.archive.GetName()+"/"+l.rawPattern:
			return InputErrorf("%s: holds the log of a table (%.200q), whose data files may still contain deleted rows: unpack it first, and read the table's folder", l.archive.GetPath(), l.lakeLogMember)
		}
	}
	l.members = sortRotatedLogsFirst(l.members, (*workpb.Fragment).GetPath)
	return nil
}

// noMatchReason says why no member was chosen.
func (l *memberLister) noMatchReason() string {
	if l.rawPattern == "" || l.firstUnmatchedName == "" {
		return "the archive holds no files (hidden ones don't count)"
	}
	return fmt.Sprintf("no member matches: the archive has names such as %.200q (* stays in one folder, and **/* also matches in subfolders)", l.firstUnmatchedName)
}
