package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/bmatcuk/doublestar/v4"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// pageKeys is how many keys a server lists in one answer.
	pageKeys = 1000
	// fewFolders is the threshold for switching from a flat listing to one listing per folder. The switch happens
	// only if the pages so far span at most this many folders. With many small folders, listing each folder would
	// take far more requests than the flat listing.
	fewFolders = 8
)

// listing finds the objects that one URL of a source names. The URL may be an object, a folder or a pattern.
type listing struct {
	entry  location.Location
	bucket bucket.Bucket
	met    *outputs
	count  *atomic.Int64 // the number of objects found so far, for all URLs of the source
	isFile bool          // the URL names a single object

	withHidden bool // wildcards also match hidden names
	growing    bool // as in Options

	lock    sync.Mutex
	files   []*workpb.Fragment
	keys    map[string]bool // the keys of the objects in files
	skipped map[string]bool // the hidden names that were skipped
	logs    map[string]bool // the URLs of folders that may be the log of a lakeFormat
}

// listURLs lists those of a source's entries that are URLs. The result has one element per entry, which is nil for
// a local path.
func listURLs(ctx context.Context, src *pb.Source, o Options, met *outputs) ([]*listing, error) {
	entries := src.GetFiles()
	listings := make([]*listing, len(entries))
	if !slices.ContainsFunc(entries, location.IsURL) {
		return listings, nil
	}
	var count atomic.Int64
	err := Options{Threads: bucket.Requests}.each(ctx, len(entries), func(i int) (err error) {
		if !location.IsURL(entries[i]) {
			return nil
		}
		l := &listing{entry: location.Of(entries[i]), met: met, count: &count, skipped: map[string]bool{}, logs: map[string]bool{}}
		l.withHidden = src.GetHidden()
		l.growing = o.Growing
		l.bucket, _, err = o.Roots.Bucket(entries[i])
		if err == nil {
			listings[i], err = l, l.find(ctx)
		} else if !isOutside(err) {
			err = Problemf("%w", err)
		}
		if isOutside(err) {
			return outside(entries[i], err)
		}
		return o.unlessAwaited(err)
	})
	if err != nil {
		return nil, err
	}
	return listings, remoteLakeProblem(ctx, src, listings)
}

// find lists the objects for l.entry. It tries the URL as an object, then as a folder, and then as a pattern.
func (l *listing) find(ctx context.Context) error {
	key := l.entry.Key
	l.keys = map[string]bool{}
	// Remember a "denied" error instead of failing. S3 gives it for a missing object if the caller may not list
	// the bucket.
	var denied error
	if l.entry.IsWeb() || key != "" && !strings.HasSuffix(key, "/") {
		switch o, err := l.bucket.Stat(ctx, key); {
		case err == nil:
			o.Key = key
			if isFolder, err := l.standsForFolder(ctx, o); err != nil {
				return err
			} else if !isFolder {
				l.isFile = true
				return l.add(o)
			}
		case l.entry.IsWeb() && strings.Contains(location.WithoutQuery(l.entry.String()), "*"):
			return fmt.Errorf("%w (a web server can't be listed, so name each file)", err)
		case l.entry.IsWeb(), failsAllKeys(err):
			return err
		case !errors.Is(err, fs.ErrNotExist) && !isOutside(err):
			denied = err
		}
	}
	none := "no such object, and no folder with files (hidden ones count only with --hidden)"
	err := l.list(ctx, folderPattern(key))
	if len(l.files) > 0 || !hasMeta(key) {
		l.met.addWithParents(l.entry.WithKey(strings.TrimRight(key, "/")))
	} else if !failsAllKeys(err) {
		none = "no object matches (* stays in one folder, and **/* also matches in subfolders)"
		denied = nil
		err = l.listPattern(ctx, key)
		none += hiddenHint(l.skipped)
	}
	if len(l.files) == 0 && !failsAllKeys(err) {
		return cmp.Or[error](denied, err, &Problem{fmt.Errorf("%s: %s", l.entry, none), NoMatch})
	}
	slices.SortFunc(l.files, func(a, b *workpb.Fragment) int { return byFolder(a.Path, b.Path) })
	l.dropMarkers()
	l.files = rotatedFirst(l.files, (*workpb.Fragment).GetPath)
	return err
}

// standsForFolder reports whether an object is a placeholder for a folder: it is empty, and there are objects
// below its key. Some tools create such placeholders. It returns false if it lacks permission to list the folder.
func (l *listing) standsForFolder(ctx context.Context, o bucket.Object) (bool, error) {
	if o.Size > 0 || l.entry.IsWeb() {
		return false, nil
	}
	for _, err := range l.bucket.List(ctx, o.Key+"/", "", true) {
		if failsAllKeys(err) {
			return false, err
		}
		return err == nil, nil
	}
	return false, nil
}

// dropMarkers removes the empty objects that are placeholders for folders. It relies on the sort order, in which a
// folder's files directly follow its placeholder.
func (l *listing) dropMarkers() {
	kept := l.files[:0]
	for i, f := range l.files {
		if f.GetSizeBytes() > 0 || i+1 == len(l.files) || !strings.HasPrefix(l.files[i+1].GetPath(), f.GetPath()+"/") {
			kept = append(kept, f)
		}
	}
	l.files = kept
}

// failsAllKeys reports whether an error would have occurred for any other key too.
func failsAllKeys(err error) bool {
	return errors.Is(err, bucket.ErrUnavailable) || errors.Is(err, bucket.ErrSetup)
}

func (l *listing) listPattern(ctx context.Context, pattern string) error {
	if !doublestar.ValidatePattern(pattern) {
		return Problemf("%s: no such object, and not a pattern: check its brackets and braces", l.entry)
	}
	for _, p := range keyPatterns(pattern) {
		l.met.addWithParents(l.entry.WithKey(strings.TrimRight(p.folder, "/")))
		if err := l.list(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// list adds the objects that a pattern matches. It works in rounds, and each round lists the subfolders that the
// previous round found. Each subfolder is listed from its first key, even if some keys were already seen, because
// servers differ in how they order keys.
func (l *listing) list(ctx context.Context, p keyPattern) (err error) {
	p.withHidden = l.withHidden
	for prefixes := []string{p.prefix()}; len(prefixes) > 0 && err == nil; {
		left := make([][]string, len(prefixes))
		err = Options{Threads: bucket.Requests}.each(ctx, len(prefixes), func(i int) error {
			stopped, err := l.listFlat(ctx, p, prefixes[i])
			if stopped {
				left[i], err = l.listLevel(ctx, p, prefixes[i])
			}
			return err
		})
		prefixes = slices.Concat(left...)
	}
	return err
}

// listFlat adds the matching objects under a prefix, using one recursive listing. It stops early if listing folder
// by folder would be cheaper. That is the case if most keys of a full page lie in subfolders, and only a few of
// the subfolders seen so far can match.
func (l *listing) listFlat(ctx context.Context, p keyPattern, prefix string) (stopped bool, err error) {
	var keys, inFolders int // counts for the current page
	folders := 0
	previous := ""
	for o, err := range l.bucket.List(ctx, prefix, "", false) {
		l.meet(p, o)
		if err == nil && l.matches(p, o.Key) {
			err = l.add(o)
		}
		if err != nil {
			return false, err
		}
		if name, _, ok := strings.Cut(strings.TrimPrefix(o.Key, prefix), "/"); ok {
			inFolders++
			if name != previous && l.matches(p, prefix+name+"/") {
				folders++
			}
			previous = name
		}
		keys++
		if keys < pageKeys {
			continue
		}
		if inFolders > pageKeys/2 && folders <= fewFolders {
			return true, nil
		}
		keys = 0
		inFolders = 0
	}
	return false, nil
}

// listLevel adds the objects directly under a prefix, and returns the subfolders that may hold more matches.
func (l *listing) listLevel(ctx context.Context, p keyPattern, prefix string) (folders []string, err error) {
	for o, err := range l.bucket.List(ctx, prefix, "", true) {
		l.meet(p, o)
		switch {
		case err != nil, !l.matches(p, o.Key):
		case o.Folder:
			folders = append(folders, o.Key)
		default:
			err = l.add(o)
		}
		if err != nil {
			return nil, err
		}
	}
	return folders, nil
}

// meet checks whether an object is a success mark, a receipt or a staged file, and so belongs to a job's output
// folder. If the pattern may match files in that folder, meet records the folder, so that it is checked for commits.
func (l *listing) meet(p keyPattern, o bucket.Object) {
	folder, _, isStaged := strings.Cut(o.Key, "/"+StagingPrefix)
	if !isStaged {
		at := strings.LastIndexByte(o.Key, '/')
		if at < 0 || !endsCommit(o.Key[at+1:]) {
			return
		}
		folder = o.Key[:at]
	}
	if matches, _ := p.match(folder + "/"); matches {
		l.met.addNested(l.entry.WithKey(folder), isStaged || l.met.isRecent(o.Modified))
	}
}

// matches calls keyPattern.match, and records hidden names and the logs of tables.
func (l *listing) matches(p keyPattern, key string) bool {
	ok, skipped := p.match(key)
	l.lock.Lock()
	defer l.lock.Unlock()
	if skipped != "" && len(l.skipped) < jobspec.MaxFragments {
		l.skipped[l.entry.WithKey(skipped)] = true
	}
	for _, lake := range lakeFormats {
		if at := strings.LastIndex(key, lake.log+"/"); at >= 0 && len(l.logs) < jobspec.MaxFragments {
			l.logs[l.entry.WithKey(key[:at]+lake.log)] = true
		}
	}
	return ok
}

// add adds an object, unless it was listed before.
func (l *listing) add(o bucket.Object) error {
	l.lock.Lock()
	defer l.lock.Unlock()
	if l.keys[o.Key] {
		return nil
	}
	l.keys[o.Key] = true
	if l.count.Add(1) > jobspec.MaxFragments && !l.growing {
		return Problemf("%s: the source holds more than %d files: give them in several jobs", l.entry, jobspec.MaxFragments)
	}
	path := l.entry.WithKey(o.Key)
	f := &workpb.Fragment{Path: path, Name: location.WithoutQuery(path), Version: o.Version}
	// Truncate the time to whole seconds, because listings report fractions but other requests don't. A web server
	// may report no time at all.
	modified := time.Unix(max(o.Modified.Unix(), 0), 0)
	measure(f, &roots.Info{Bytes: o.Size, Modified: modified})
	l.files = append(l.files, f)
	return nil
}
