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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file lists the objects that a URL names. Requests dominate the cost, so there are two strategies. A recursive
// listing returns keysPerPage keys per request, but is sequential and can't skip folders. Listing folder by folder runs
// in parallel and skips folders that can't match, but costs at least one request for each folder. Every prefix begins
// with a recursive listing, which is abandoned if it turns out to span a few large folders.

const (
	// keysPerPage is how many keys a server lists in one response.
	keysPerPage = 1000
	// maxFoldersToListSeparately is the threshold for switching from a flat listing to one listing per folder. The
	// switch happens only if the pages so far span at most this many folders. With many small folders, listing each
	// folder would take far more requests than the flat listing.
	maxFoldersToListSeparately = 8
)

// objectLister finds the objects that one URL of a source names. The URL may be an object, a folder or a pattern.
type objectLister struct {
	url              location.Location
	bucket           bucket.Bucket
	commits          *commitDetector
	totalObjectCount *atomic.Int64 // the number of objects found so far, for all URLs of the source
	isSingleObject   bool          // the URL names a single object

	includeHidden  bool // wildcards also match hidden names
	isGrowingInput bool // as in Options

	lock              sync.Mutex
	files             []*workpb.Fragment
	hasSuccessFile    bool            // the URL is a folder that contains _SUCCESS
	seenKeys          map[string]bool // the keys of the objects in files
	skippedHidden     map[string]bool // the hidden names that were skipped
	lakeLogCandidates map[string]bool // the URLs of folders that may be the log of a lakeFormat
}

// listURLs lists those of a source's entries that are URLs. The result has one element per entry, which is nil for
// a local path.
func listURLs(ctx context.Context, src *pb.Source, o Options, commits *commitDetector) ([]*objectLister, error) {
	entries := src.GetFiles()
	listings := make([]*objectLister, len(entries))
	if !slices.ContainsFunc(entries, location.IsURL) {
		return listings, nil
	}

	var count atomic.Int64
	err := Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(entries), func(i int) (err error) {
		if !location.IsURL(entries[i]) {
			return nil
		}
		l := &objectLister{
			url: location.Parse(entries[i]), commits: commits, totalObjectCount: &count,
			skippedHidden: map[string]bool{}, lakeLogCandidates: map[string]bool{},
		}
		l.includeHidden = src.GetHidden()
		l.isGrowingInput = o.IsGrowingInput

		l.bucket, _, err = o.Roots.Bucket(entries[i])
		if err == nil {
			listings[i] = l
			err = l.findObjects(ctx)
		} else if !isOutsideDataRoots(err) {
			err = InputErrorf("%w", err)
		}

		if isOutsideDataRoots(err) {
			return outsideDataRootsError(entries[i], err)
		}
		return o.ignoreNoMatchIfGrowing(err)
	})
	if err != nil {
		return nil, err
	}
	return listings, checkObjectsNotInLakeTable(ctx, src, listings)
}

// findObjects lists the objects for l.url. It tries the URL as an object, then as a folder, and then as a pattern.
func (l *objectLister) findObjects(ctx context.Context) error {
	key := l.url.Key
	l.seenKeys = map[string]bool{}
	// Remember a "denied" error instead of failing. S3 gives it for a missing object if the caller may not list
	// the bucket.
	var denied error
	if l.url.IsWeb() || key != "" && !strings.HasSuffix(key, "/") {
		switch o, err := l.bucket.Stat(ctx, key); {
		case err == nil:
			o.Key = key
			if isFolder, err := l.isFolderPlaceholder(ctx, o); err != nil {
				return err
			} else if !isFolder {
				l.isSingleObject = true
				return l.addObject(o)
			}
		case l.url.IsWeb() && strings.Contains(location.WithoutQuery(l.url.String()), "*"):
			return fmt.Errorf("%w (a web server can't be listed, so name each file)", err)
		case l.url.IsWeb(), isBucketWideError(err):
			return err
		case !errors.Is(err, fs.ErrNotExist) && !isOutsideDataRoots(err):
			denied = err
		}
	}

	noMatchReason := "no such object, and no folder with files (hidden ones count only with --hidden)"
	err := l.addMatchingObjects(ctx, newFolderKeyPattern(key))
	if len(l.files) > 0 || !hasGlobMeta(key) {
		l.commits.addFolderAndParents(l.url.WithKey(strings.TrimRight(key, "/")))
	} else if !isBucketWideError(err) {
		noMatchReason = "no object matches (* stays in one folder, and **/* also matches in subfolders)"
		denied = nil
		err = l.listGlob(ctx, key)
		noMatchReason += hiddenFilesHint(l.skippedHidden)
	}

	if len(l.files) == 0 && !isBucketWideError(err) {
		if err == nil && l.hasSuccessFile { // a job has committed an empty result
			return nil
		}
		return cmp.Or[error](denied, err, &InputError{fmt.Errorf("%s: %s", l.url, noMatchReason), NoMatchingFiles})
	}

	slices.SortFunc(l.files, func(a, b *workpb.Fragment) int { return compareInWalkOrder(a.Path, b.Path) })
	l.dropFolderPlaceholders()
	l.files = sortRotatedLogsFirst(l.files, (*workpb.Fragment).GetPath)
	return err
}

// isFolderPlaceholder reports whether an object is a placeholder for a folder: it is empty, and there are objects
// below its key. Some tools create such placeholders. It returns false if it lacks permission to list the folder.
func (l *objectLister) isFolderPlaceholder(ctx context.Context, o bucket.Object) (bool, error) {
	if o.Size > 0 || l.url.IsWeb() {
		return false, nil
	}
	for _, err := range l.bucket.List(ctx, o.Key+"/", "", true) {
		if isBucketWideError(err) {
			return false, err
		}
		return err == nil, nil
	}
	return false, nil
}

// dropFolderPlaceholders removes the empty objects that are placeholders for folders. It relies on the sort order, in
// which a folder's files directly follow its placeholder.
func (l *objectLister) dropFolderPlaceholders() {
	kept := l.files[:0]
	for i, f := range l.files {
		if f.GetSizeBytes() > 0 || i+1 == len(l.files) || !strings.HasPrefix(l.files[i+1].GetPath(), f.GetPath()+"/") {
			kept = append(kept, f)
		}
	}
	l.files = kept
}

// isBucketWideError reports whether an error would have occurred for any other key too.
func isBucketWideError(err error) bool {
	return errors.Is(err, bucket.ErrUnavailable) || errors.Is(err, bucket.ErrSetup)
}

// listGlob adds the objects that match a glob pattern.
func (l *objectLister) listGlob(ctx context.Context, pattern string) error {
	if !doublestar.ValidatePattern(pattern) {
		return InputErrorf("%s: no such object, and not a pattern: check its brackets and braces", l.url)
	}
	for _, p := range parseKeyPatterns(pattern) {
		l.commits.addFolderAndParents(l.url.WithKey(strings.TrimRight(p.literalFolder, "/")))
		if err := l.addMatchingObjects(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// addMatchingObjects adds the objects that a pattern matches. It works in rounds, and each round lists the subfolders
// that the previous round found. Each subfolder is listed from its first key, even if some keys were already seen,
// because servers differ in how they order keys.
func (l *objectLister) addMatchingObjects(ctx context.Context, p objectKeyPattern) (err error) {
	p.includeHidden = l.includeHidden
	for prefixes := []string{p.literalPrefix()}; len(prefixes) > 0 && err == nil; {
		subfolders := make([][]string, len(prefixes))
		err = Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(prefixes), func(i int) error {
			stoppedEarly, err := l.listRecursively(ctx, p, prefixes[i])
			if stoppedEarly {
				subfolders[i], err = l.listOneLevel(ctx, p, prefixes[i])
			}
			return err
		})
		prefixes = slices.Concat(subfolders...)
	}
	return err
}

// listRecursively adds the matching objects under a prefix, using one recursive listing. It stops early if listing
// folder by folder would be cheaper. That is the case if most keys of a full page lie in subfolders, and only a few of
// the subfolders seen so far can match.
func (l *objectLister) listRecursively(ctx context.Context, p objectKeyPattern, prefix string) (stopped bool, err error) {
	var keys, inFolders int // counts for the current page
	folders := 0            // the subfolders so far that can match, across all pages
	previous := ""
	for o, err := range l.bucket.List(ctx, prefix, "", false) {
		l.recordOutputFolder(p, o)
		if err == nil && l.matchAndRecordKey(p, o.Key) {
			err = l.addObject(o)
		}
		if err != nil {
			return false, err
		}

		if name, _, ok := strings.Cut(strings.TrimPrefix(o.Key, prefix), "/"); ok {
			inFolders++
			if name != previous && l.matchAndRecordKey(p, prefix+name+"/") {
				folders++
			}
			previous = name
		}

		keys++
		if keys < keysPerPage {
			continue
		}
		if inFolders > keysPerPage/2 && folders <= maxFoldersToListSeparately {
			return true, nil
		}
		keys = 0
		inFolders = 0
	}
	return false, nil
}

// listOneLevel adds the objects directly under a prefix, and returns the subfolders that may hold more matches.
func (l *objectLister) listOneLevel(ctx context.Context, p objectKeyPattern, prefix string) (folders []string, err error) {
	for o, err := range l.bucket.List(ctx, prefix, "", true) {
		l.recordOutputFolder(p, o)
		switch {
		case err != nil, !l.matchAndRecordKey(p, o.Key):
		case o.IsFolder:
			folders = append(folders, o.Key)
		default:
			err = l.addObject(o)
		}
		if err != nil {
			return nil, err
		}
	}
	return folders, nil
}

// recordOutputFolder checks whether an object is a _SUCCESS file, a receipt or a staged file, and so belongs to a job's
// output folder. If the pattern may match files in that folder, the folder is recorded, so that it is checked for
// commits.
func (l *objectLister) recordOutputFolder(p objectKeyPattern, o bucket.Object) {
	folder, _, isStaged := strings.Cut(o.Key, "/"+StagingFolderPrefix)
	if !isStaged {
		at := strings.LastIndexByte(o.Key, '/')
		if at < 0 || !isCommitCompletionFile(o.Key[at+1:]) {
			return
		}
		folder = o.Key[:at]
	}
	if matches, _ := p.match(folder + "/"); matches {
		l.commits.addNestedOutputFolder(l.url.WithKey(folder), isStaged || l.commits.mayBeAfterListingStart(o.ModifiedAt))
	}
}

// matchAndRecordKey reports whether a key matches the pattern. It also records skipped hidden names, and folders that
// may be the log of a table.
func (l *objectLister) matchAndRecordKey(p objectKeyPattern, key string) bool {
	ok, skipped := p.match(key)
	l.lock.Lock()
	defer l.lock.Unlock()
	if folder, isMark := strings.CutSuffix("/"+key, "/"+SuccessFileName); isMark && strings.Trim(folder, "/") == strings.Trim(l.url.Key, "/") {
		l.hasSuccessFile = true
	}
	if skipped != "" && len(l.skippedHidden) < jobspec.MaxFragments {
		l.skippedHidden[l.url.WithKey(skipped)] = true
	}

	for _, lake := range lakeFormats {
		if at := strings.LastIndex(key, lake.logFolder+"/"); at >= 0 && len(l.lakeLogCandidates) < jobspec.MaxFragments {
			l.lakeLogCandidates[l.url.WithKey(key[:at]+lake.logFolder)] = true
		}
	}
	return ok
}

// addObject adds an object, unless it was listed before.
func (l *objectLister) addObject(o bucket.Object) error {
	l.lock.Lock()
	defer l.lock.Unlock()
	if l.seenKeys[o.Key] {
		return nil
	}
	l.seenKeys[o.Key] = true
	if l.totalObjectCount.Add(1) > jobspec.MaxFragments && !l.isGrowingInput {
		return InputErrorf("%s: the source holds more than %d files: give them in several jobs", l.url, jobspec.MaxFragments)
	}

	path := l.url.WithKey(o.Key)
	f := &workpb.Fragment{Path: path, Name: location.WithoutQuery(path), Version: o.Version}
	// Truncate the time to whole seconds, because listings report fractions but other requests don't. A web server
	// may report no time at all.
	modified := time.Unix(max(o.ModifiedAt.Unix(), 0), 0)
	setFileStats(f, &dataroots.FileInfo{SizeBytes: o.Size, ModifiedAt: modified})
	l.files = append(l.files, f)
	return nil
}
