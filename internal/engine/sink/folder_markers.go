package sink

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// In a folder, a bookmark's marker is an empty file. The same file serves as the receipt of the bookmark's last commit
// (see folderLayout.commitReceiptName). The next commit removes it along with the other previous files.
//
// A folder has no compare-and-swap, so two jobs that want to replace the same bookmark marker exclude each other
// through their staging folders. Each staging folder has a random staging marker, whose suffix names the bookmark.
// Before its first change, a commit stops all jobs with the same suffix, and then checks that the bookmark marker is
// still the one that its planner saw (claimBookmarkMarker).

func markerFileName(m *workpb.BookmarkMarker) string {
	return source.BookmarkMarkerPrefix + bookmark.FormatMarker(m)
}

// markerFolder is the set of operations needed to manage markers in a folder, on a file system or in a bucket.
type markerFolder interface {
	commitFinisher
	walkFiles(ctx context.Context, visit func(string, time.Time)) error
	// listMarkers lists the folder's markers. It sets only the field All of its result.
	listMarkers(ctx context.Context) (BookmarkMarkers, error)
	// openJobStaging returns a job's StagedTarget and the marker of its staging folder. The marker is "" if there is
	// none.
	openJobStaging(ctx context.Context, job string) (StagedTarget, string, error)
}

func (m *BookmarkMarkers) addIfMarkerFile(name string) {
	if text, isMarker := strings.CutPrefix(name, source.BookmarkMarkerPrefix); isMarker && bookmark.ParseMarker(text) != nil {
		m.All = append(m.All, bookmark.ParseMarker(text))
	}
}

func (f *DiskFolder) listMarkers(context.Context) (m BookmarkMarkers, _ error) {
	entries, err := f.fsys.ReadDir(f.path)
	if ignoreErrNotExist(err) != nil {
		return m, f.accessError("can't be used", err)
	}
	for _, entry := range entries {
		m.addIfMarkerFile(entry.Name())
	}
	slices.SortFunc(m.All, func(a, b *workpb.BookmarkMarker) int { return strings.Compare(a.GetTag(), b.GetTag()) })
	return m, nil
}

func (f *bucketFolder) listMarkers(ctx context.Context) (m BookmarkMarkers, _ error) {
	if f.openErr != nil {
		return m, f.openErr
	}
	for o, err := range f.bucket.List(ctx, f.keyPrefix+source.BookmarkMarkerPrefix, "", true) {
		if err != nil {
			return m, err
		}
		m.addIfMarkerFile(f.firstPathElement(o.Key))
	}
	return m, nil
}

// ReadMarkers implements MarkerReader.
func (f *DiskFolder) ReadMarkers(ctx context.Context) (BookmarkMarkers, error) {
	if err := f.Check(ctx); err != nil {
		return BookmarkMarkers{}, err
	}
	return readFolderMarkers(ctx, f)
}

// ReadMarkers implements MarkerReader.
func (f *bucketFolder) ReadMarkers(ctx context.Context) (BookmarkMarkers, error) {
	return readFolderMarkers(ctx, f)
}

// readFolderMarkers lists a folder's markers. If there are none, it checks whether the folder has data files.
func readFolderMarkers(ctx context.Context, folder markerFolder) (BookmarkMarkers, error) {
	m, err := folder.listMarkers(ctx)
	if err != nil || len(m.All) > 0 {
		return m, err
	}
	err = folder.walkFiles(ctx, func(name string, _ time.Time) {
		isHidden := strings.HasPrefix(name, ".") || strings.HasPrefix(name, SuccessFileName) || isProgressPath(name)
		m.HasUnmarkedRows = m.HasUnmarkedRows || !isHidden
	})
	return m, err
}

func (f *DiskFolder) openJobStaging(_ context.Context, job string) (StagedTarget, string, error) {
	other := f.otherJobsFolder(job)
	staging, _ := other.stagingPaths()
	marker, err := other.readStagingMarker(staging)
	return other, marker, ignoreErrNotExist(err)
}

func (f *bucketFolder) openJobStaging(ctx context.Context, job string) (StagedTarget, string, error) {
	other := f.otherJobsFolder(job)
	marker, err := other.readStaged(ctx, stagingMarkerName, maxControlObjectBytes)
	return other, marker, ignoreErrNotExist(err)
}

// conflictMarkerSuffix returns the suffix of the job's staging marker. Jobs that want to replace the same bookmark
// marker have the same suffix, and can recognize each other by it.
func (l *folderLayout) conflictMarkerSuffix() string {
	if l.bookmarkDraft == nil {
		return l.stagingMarkerSuffix
	}
	return "-" + bookmark.IDPrefixForName(l.bookmarkDraft.GetName())
}

// claimBookmarkMarker checks the folder's bookmark markers before a commit makes its first change. If the job
// overwrites the folder, its commit must remove every marker. Otherwise a marker would remain after its rows are gone.
func (l *folderLayout) claimBookmarkMarker(ctx context.Context, folder markerFolder, list *workpb.CommitList) error {
	if l.bookmarkDraft != nil {
		if err := l.stopConflictingJobs(ctx, folder); err != nil {
			return err
		}
	} else if l.mode != modeOverwrite {
		return nil
	}

	markers, err := folder.listMarkers(ctx)
	if err != nil {
		return err
	}
	removed := removalSet(list.GetRemove())
	stays := func(m *workpb.BookmarkMarker) bool { return !removed[markerFileName(m)] }
	switch {
	case l.bookmarkDraft != nil && !proto.Equal(markers.ForKey(l.bookmarkDraft.GetName()), l.bookmarkDraft.GetFound()):
		return bookmark.ErrConcurrentChange
	case l.mode == modeOverwrite && slices.ContainsFunc(markers.All, stays):
		return processor.InputMissing("an incremental job has written to %s during this job's commit: run this job again", l.path)
	}
	return nil
}

// stopConflictingJobs finishes or discards the commits of conflicting jobs: other jobs that want to replace the same
// bookmark marker, possibly with a different store. If two such jobs commit at once, at least one of them sees the
// other's staging folder or new marker, so at most one succeeds.
func (l *folderLayout) stopConflictingJobs(ctx context.Context, folder markerFolder) error {
	jobs, err := folder.listStagedJobs(ctx)
	if err != nil {
		return err
	}

	// Check that this job's staging folder still exists, so that a delayed worker of an ended job can't stop later
	// jobs.
	if _, own, err := folder.openJobStaging(ctx, l.commitName); err != nil || own != l.stagingMarker {
		return cmp.Or(err, bookmark.ErrConcurrentChange)
	}

	for _, job := range slices.DeleteFunc(jobs, func(job string) bool { return job == l.commitName }) {
		other, marker, err := folder.openJobStaging(ctx, job)
		if strings.HasSuffix(marker, l.conflictMarkerSuffix()) {
			if _, err = folder.finishCommit(ctx, job); err == nil {
				err = other.Discard(ctx)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// isSupersededFile reports whether the named file is an earlier file of the job's bookmark that this commit removes.
// Such files are the old marker, earlier totals, and files left by a commit that was given up.
func (l *folderLayout) isSupersededFile(name string) bool {
	hasTag := func(tag string) bool { return strings.HasPrefix(filepath.Base(name), "part-"+tag+"-") }
	isMarker := l.bookmarkDraft.GetFound() != nil && name == markerFileName(l.bookmarkDraft.GetFound())
	return isMarker || slices.ContainsFunc(l.bookmarkDraft.GetReplacedTags(), hasTag) && !isInNonPartitionFolder(name)
}

// isReplacedOwnFile reports whether the named file is earlier output of this job or its bookmark that the commit
// removes.
func (l *folderLayout) isReplacedOwnFile(name string) bool {
	return l.retry.removesFile(name) || l.isSupersededFile(name)
}

// addOwnOutputRemovals adds the last entries to the files that a commit list removes: the job's own earlier output, and
// the old success mark if the result is incomplete.
func (l *folderLayout) addOwnOutputRemovals(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	err := l.addReplacedFileRemovals(ctx, walk, list)
	if l.isResultIncomplete && !removesSuccessMark(list) {
		list.Remove = slices.Insert(list.Remove, 0, []byte(SuccessFileName))
	}
	return err
}

// addReplacedFileRemovals finds the job's own earlier output files, and adds them to the files that the commit list
// removes.
func (l *folderLayout) addReplacedFileRemovals(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	switch {
	case l.bookmarkDraft == nil:
		return l.adjustRemovalsForRetry(ctx, walk, list)
	case l.mode == modeOverwrite: // the list already removes everything
	case len(l.bookmarkDraft.GetReplacedTags()) > 0:
		if err := l.checkReplacedFilesExist(ctx, walk); err != nil {
			return err
		}
		return walk(ctx, func(name string, _ time.Time) {
			if l.isSupersededFile(name) {
				list.Remove = append(list.Remove, []byte(name))
			}
		})
	case l.bookmarkDraft.GetFound() != nil:
		list.Remove = append(list.Remove, []byte(markerFileName(l.bookmarkDraft.GetFound())))
	}
	return nil
}
