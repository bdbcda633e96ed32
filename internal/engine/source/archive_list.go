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

// Stored returns the archive that contains f, or f itself if it is not a member of an archive.
func Stored(f *workpb.Fragment) *workpb.Fragment { return cmp.Or(f.GetMember().GetArchive(), f) }

// LiesInItsArchive reports whether a member's path has the form that List gives it: the archive's path, followed
// by a name.
func LiesInItsArchive(f *workpb.Fragment) bool {
	archive := f.GetMember().GetArchive().GetPath()
	name, found := strings.CutPrefix(f.GetPath(), location.WithoutQuery(archive)+"/")
	return found && IsArchive(archive) && fs.ValidPath(name)
}

// membersHint returns advice for an error message on how to select members of the archive that contains f. It
// returns "" if f is not in an archive.
func membersHint(f *workpb.Fragment) string {
	if f.GetMember() == nil {
		return ""
	}
	return fmt.Sprintf("\nA path or a pattern may reach into the archive, as in '%[1]s/**/*.csv'. "+
		"To list its members: millrace run --format files 'SELECT path, size FROM input' '%[1]s/'", Stored(f).GetName())
}

// inArchive is a source path that names files inside archives, split into two parts. For example, 2026/*.zip/*.csv
// splits into 2026/*.zip and *.csv.
type inArchive struct {
	archives string // the path or pattern of the archives
	members  string // the path or pattern inside each archive; empty for all members
}

// names reports whether the listed file f is one of the archives that way.archives names. It is false for a file
// inside a folder that merely has an archive's name, such as a.zip/.
func (way inArchive) names(f *workpb.Fragment) bool {
	last := location.Base(way.archives)
	return location.Base(f.GetPath()) == last || doublestar.MatchUnvalidated(last, location.Base(f.GetPath()))
}

// Packed takes a source whose only path names files inside archives, such as *.zip/*.csv. It returns a source that
// names the archives themselves, here *.zip. For any other source it returns nil.
func Packed(src *pb.Source) *pb.Source {
	if len(src.GetFiles()) != 1 || !mayReachIntoArchive(src.GetFiles()[0]) {
		return nil
	}
	packed := proto.CloneOf(src)
	packed.Files[0] = archivesIn(src.GetFiles()[0])[0].archives
	return packed
}

// MembersIn returns the part of a source's path that names archive members, such as *.csv in *.zip/*.csv. The
// argument files is the result of listing Packed(src). MembersIn returns false unless all these files are archives
// that the path names.
func MembersIn(src *pb.Source, files []*workpb.Fragment) (name string, ok bool) {
	if Packed(src) == nil {
		return "", false
	}
	way := archivesIn(src.GetFiles()[0])[0]
	return way.members, !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return !way.names(f) })
}

// archivesIn returns all ways to split a source path into an archive part and a member part. There may be several,
// because a folder may be named like an archive.
func archivesIn(entry string) (ways []inArchive) {
	start := len(entry) - len(location.Of(entry).Key)
	for i := start; i < len(location.WithoutQuery(entry)); i++ {
		if entry[i] == '/' && IsArchive(entry[:i]) {
			ways = append(ways, inArchive{entry[:i], strings.TrimLeft(entry[i:], "/")})
		}
	}
	return ways
}

func mayReachIntoArchive(entry string) bool { return len(archivesIn(entry)) > 0 }

// listWithMembers is like listCommitted, but for a source whose paths may name files inside archives.
func listWithMembers(ctx context.Context, src *pb.Source, o Options) (list []*workpb.Fragment, _ error) {
	named := map[string]bool{} // the files so far; true if named by their own path, as in listFiles
	one := proto.CloneOf(src)
	for _, entry := range src.GetFiles() {
		one.Files = []string{entry}
		found, err := listEntry(ctx, one, o)
		if o.unlessAwaited(err) != nil {
			return nil, err
		}
		isFile := len(found) == 1 && found[0].GetName() == location.Clean(entry)
		for _, f := range found {
			if again, known := named[f.GetPath()]; !known || again && isFile {
				list = append(list, f)
			}
			named[f.GetPath()] = named[f.GetPath()] || isFile
		}
		if err := o.checkCount(list); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// listEntry lists the files and archive members for a source that has exactly one path or pattern.
func listEntry(ctx context.Context, one *pb.Source, o Options) ([]*workpb.Fragment, error) {
	entry := one.GetFiles()[0]
	list, failed := listOutside(ctx, one, entry, o)
	quiet := o
	quiet.Note = nil
	for _, way := range archivesIn(entry) {
		isNamed := way.names
		isPattern := hasMeta(way.archives)
		// Remove the archives themselves from the list. A local listing ignores a trailing slash, so it returns
		// a.zip for a.zip/.
		if way.members == "" && (isPattern || len(list) == 1) {
			list = slices.DeleteFunc(list, isNamed)
		}
		if isFolder := len(list) > 0 && !isPattern; isFolder {
			continue
		}
		found, err := listOutside(ctx, one, way.archives, quiet)
		if err != nil && !isNoMatch(err) && len(list) == 0 {
			return nil, err
		}
		archives := slices.DeleteFunc(found, func(f *workpb.Fragment) bool { return !isNamed(f) })
		if len(archives) == 0 {
			continue
		}
		if !o.KeepPacked {
			if archives, err = Members(ctx, one, archives, way.members, o); err != nil {
				return nil, err
			}
		}
		// Keep other errors of a pattern, because the pattern may also match a folder that can't be listed.
		list = append(list, archives...)
		if !isPattern || isNoMatch(failed) {
			failed = nil
		}
	}
	return list, failed
}

func isNoMatch(err error) bool {
	problem, ok := errors.AsType[*Problem](err)
	return ok && problem.Kind == NoMatch
}

// listOutside lists one path or pattern with the options of src. It doesn't look inside archives.
func listOutside(ctx context.Context, src *pb.Source, entry string, o Options) ([]*workpb.Fragment, error) {
	src = &pb.Source{Folder: src.GetFolder(), Hidden: src.GetHidden(), Format: src.GetFormat(), Files: []string{entry}}
	if !o.uploaded() || location.IsURL(entry) {
		return listCommitted(ctx, src, o)
	}
	scope, err := scopeOutside(src)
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

// Members lists the members of the archives that match name. As in List, name may be a file, a folder or a
// pattern. An empty name matches all members.
func Members(ctx context.Context, src *pb.Source, archives []*workpb.Fragment, name string, o Options) ([]*workpb.Fragment, error) {
	if o.NoMembers != "" {
		return nil, Problemf("%s: %s can't read the members of an archive: unpack it into a folder, and read that", archives[0].GetPath(), o.NoMembers)
	}
	if err := o.Measure(ctx, archives); err != nil {
		return nil, err
	}
	all := make([]*memberListing, len(archives))
	total := new(atomic.Int64)
	err := o.ForEach(ctx, archives, func(i int) error {
		all[i] = newMemberListing(archives[i], name, src.GetHidden(), total)
		if err := o.eachMember(ctx, all[i].archive, all[i].add); err != nil {
			return err
		}
		return all[i].finish()
	})
	if err != nil {
		return nil, err
	}
	var list []*workpb.Fragment
	w := &walker{skipped: map[string]bool{}}
	for _, l := range all {
		list = append(list, l.members...)
		if o.Note != nil {
			for _, name := range l.skipped {
				w.skipped[l.archive.GetName()+"/"+name] = true
			}
		}
	}
	if len(list) == 0 {
		return nil, Problemf("%s: %s", archives[0].GetName()+"/"+name, all[0].whyEmpty())
	}
	if o.Note != nil {
		w.noteSkipped(nil, func(name string) string { return name }, o.Note)
	}
	return list, nil
}

// memberListing chooses the members of one archive.
type memberListing struct {
	archive  *workpb.Fragment
	name     string
	patterns []keyPattern
	total    *atomic.Int64 // the number of members in all archives

	members []*workpb.Fragment
	bytes   int64    // the total size of members
	skipped []string // hidden names
	example string   // the first member that didn't match, for error messages
	table   string   // the name of a member that tableLog matches
}

func newMemberListing(archive *workpb.Fragment, name string, withHidden bool, total *atomic.Int64) *memberListing {
	l := &memberListing{archive: proto.CloneOf(archive), name: name, patterns: []keyPattern{folderPattern(name)}, total: total}
	if hasMeta(name) && doublestar.ValidatePattern(name) {
		l.patterns = append(l.patterns, keyPatterns(name)...)
	}
	for i := range l.patterns {
		l.patterns[i].withHidden = withHidden
	}
	return l
}

// matches calls keyPattern.match, and records the hidden names that it skips.
func (l *memberListing) matches(name string) bool {
	skipped := ""
	for _, p := range l.patterns {
		matches, hidden := p.match(name)
		skipped = cmp.Or(skipped, hidden)
		if matches {
			return true
		}
	}
	if name != l.name && skipped != "" && len(l.skipped) < jobspec.MaxFragments {
		l.skipped = append(l.skipped, skipped)
	}
	return name == l.name
}

// tableLog matches the paths of files in the log of a table format such as Delta; see lakeFormat.
var tableLog = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(^|/)(_delta_log/|\.hoodie/|metadata/[^/]*\.metadata\.json)`)
})

func (l *memberListing) add(a archived) error {
	if l.table == "" && tableLog().MatchString(a.name) {
		l.table = a.name
	}
	if isMacMetadata(a.name) {
		return nil
	}
	if mayHideFiles := a.isLink && (l.matches(a.name+"/") || strings.HasPrefix(l.name, a.name+"/")); !mayHideFiles && !l.matches(a.name) {
		l.example = cmp.Or(l.example, a.name)
		return nil
	}
	if err := a.problem(l.archive); err != nil {
		return err
	}
	l.bytes += a.size
	if l.bytes > unpackLimit(l.archive) {
		return tooLarge(l.archive)
	}
	if l.total.Add(1) > jobspec.MaxFragments {
		return Problemf("%s: the source holds more than %d files: give them in several jobs", l.archive.GetPath(), jobspec.MaxFragments)
	}
	a.place.Archive = l.archive
	l.members = append(l.members, &workpb.Fragment{
		Path: location.WithoutQuery(l.archive.GetPath()) + "/" + a.name, Name: l.archive.GetName() + "/" + a.name, Member: a.place,
		SizeBytes: a.size, ModifiedUnixNanos: l.archive.GetModifiedUnixNanos(), Version: l.archive.GetVersion(),
		Unit: workpb.Unit_UNIT_BYTES, Extent: max(a.size, 1), Records: -1,
	})
	return nil
}

// finish sorts the members in the same order as the files of a folder. It then makes the checks that need the
// whole list.
func (l *memberListing) finish() error {
	if len(l.members) == 0 {
		return nil
	}
	if first, last := l.members[0], l.members[len(l.members)-1]; jobspec.Compresses(l.archive.GetCompression()) {
		for _, f := range l.members {
			f.Member.ListedFrom = first.Member.Offset
			f.Member.ListedTo = last.Member.Offset + last.SizeBytes
		}
	}
	slices.SortFunc(l.members, func(a, b *workpb.Fragment) int { return byFolder(a.Path, b.Path) })
	for i, f := range l.members {
		switch {
		case i > 0 && f.GetPath() == l.members[i-1].GetPath():
			return Problemf("%s: the archive has two members with this name: unpack it, which keeps the later one", f.GetPath())
		case l.table != "" && MayBeInLake(FormatCalled(f.GetPath())) && f.GetName() != l.archive.GetName()+"/"+l.name:
			return Problemf("%s: holds the log of a table (%.200q), whose files also have deleted rows: unpack it first", l.archive.GetPath(), l.table)
		}
	}
	l.members = rotatedFirst(l.members, (*workpb.Fragment).GetPath)
	return nil
}

// whyEmpty says why no member was chosen.
func (l *memberListing) whyEmpty() string {
	if l.name == "" || l.example == "" {
		return "the archive holds no files (hidden ones don't count)"
	}
	return fmt.Sprintf("no member matches: the archive has names such as %.200q (* stays in one folder, and **/* also matches in subfolders)", l.example)
}
