package sink

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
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

// In a folder, a bookmark's marker is an empty file. The same file serves as the receipt of the bookmark's last
// commit (see layout.receipt). The next commit removes it along with the other previous files.

func markerFile(m *workpb.BookmarkMarker) string {
	return source.BookmarkPrefix + bookmark.FormatMarker(m)
}

// markedFolder is the set of operations needed to manage markers in a folder, on a file system or in a bucket.
type markedFolder interface {
	finisher
	walk(ctx context.Context, visit func(string, time.Time)) error
	// listMarkers lists the folder's markers. It sets only the field All of its result.
	listMarkers(ctx context.Context) (Markers, error)
	// stagingOf returns a job's Target and the marker of its staging folder. The marker is "" if there is none.
	stagingOf(ctx context.Context, job string) (Target, string, error)
}

func (m *Markers) addFile(name string) {
	if text, isMarker := strings.CutPrefix(name, source.BookmarkPrefix); isMarker && bookmark.ParseMarker(text) != nil {
		m.All = append(m.All, bookmark.ParseMarker(text))
	}
}

func (f *Folder) listMarkers(context.Context) (m Markers, _ error) {
	entries, err := f.roots.ReadDir(f.path)
	if missingIsNil(err) != nil {
		return m, f.unusable("can't be used", err)
	}
	for _, entry := range entries {
		m.addFile(entry.Name())
	}
	slices.SortFunc(m.All, func(a, b *workpb.BookmarkMarker) int { return strings.Compare(a.GetTag(), b.GetTag()) })
	return m, nil
}

func (f *bucketFolder) listMarkers(ctx context.Context) (m Markers, _ error) {
	if f.refused != nil {
		return m, f.refused
	}
	for o, err := range f.bucket.List(ctx, f.prefix+source.BookmarkPrefix, "", true) {
		if err != nil {
			return m, err
		}
		m.addFile(f.entryOf(o.Key))
	}
	return m, nil
}

// Markers implements Marked.
func (f *Folder) Markers(ctx context.Context) (Markers, error) {
	if err := f.Check(ctx); err != nil {
		return Markers{}, err
	}
	return markersIn(ctx, f)
}

// Markers implements Marked.
func (f *bucketFolder) Markers(ctx context.Context) (Markers, error) { return markersIn(ctx, f) }

func markersIn(ctx context.Context, in markedFolder) (Markers, error) {
	m, err := in.listMarkers(ctx)
	if err == nil && len(m.All) == 0 {
		err = in.walk(ctx, func(name string, _ time.Time) {
			isHidden := strings.HasPrefix(name, ".") || strings.HasPrefix(name, SuccessMark) || isProgress(name)
			m.Unmarked = m.Unmarked || !isHidden
		})
	}
	return m, err
}

func (f *Folder) stagingOf(_ context.Context, job string) (Target, string, error) {
	other := &Folder{layout: layout{path: f.path, job: job}, roots: f.roots}
	staging, _ := other.stagingPaths()
	marker, err := other.readMarker(staging)
	return other, marker, missingIsNil(err)
}

func (f *bucketFolder) stagingOf(ctx context.Context, job string) (Target, string, error) {
	other := &bucketFolder{layout: layout{path: f.path, job: job}, bucket: f.bucket, prefix: f.prefix}
	marker, err := other.read(ctx, markerName, maxWordBytes)
	return other, marker, missingIsNil(err)
}

// conflictSuffix returns the suffix of the job's staging marker. Jobs that want to replace the same bookmark marker
// have the same suffix, and can recognize each other by it.
func (f *layout) conflictSuffix() string {
	if f.draft == nil {
		return f.suffix
	}
	return "-" + bookmark.Prefix(f.draft.GetName())
}

// claim checks the folder's bookmark markers before a commit makes its first change. If the job overwrites the
// folder, its commit must remove every marker. Otherwise a marker would remain after its rows are gone.
func (f *layout) claim(ctx context.Context, in markedFolder, list *workpb.CommitList) error {
	if f.draft != nil {
		if err := f.stopConflictingJobs(ctx, in); err != nil {
			return err
		}
	} else if f.mode != overwrites {
		return nil
	}
	markers, err := in.listMarkers(ctx)
	removed := entrySet(list.GetRemove())
	switch stays := func(m *workpb.BookmarkMarker) bool { return !removed[markerFile(m)] }; {
	case err != nil:
		return err
	case f.draft != nil && !proto.Equal(markers.Of(f.draft.GetName()), f.draft.GetFound()):
		return bookmark.ErrMovedOn
	case f.mode == overwrites && slices.ContainsFunc(markers.All, stays):
		return processor.InputMissing("an incremental job has written to %s during this job's commit: run this job again", f.path)
	}
	return nil
}

// stopConflictingJobs finishes or discards the commits of conflicting jobs: other jobs that want to replace the same bookmark marker,
// possibly with a different store. If two such jobs commit at once, at least one of them sees the other's staging
// folder or new marker, so at most one succeeds.
func (f *layout) stopConflictingJobs(ctx context.Context, in markedFolder) error {
	jobs, err := in.stagedJobs(ctx)
	if err != nil {
		return err
	}
	// Check that this job's staging folder still exists, so that a delayed worker of an ended job can't stop later
	// jobs.
	if _, own, err := in.stagingOf(ctx, f.job); err != nil || own != f.marker {
		return cmp.Or(err, bookmark.ErrMovedOn)
	}
	for _, job := range slices.DeleteFunc(jobs, func(job string) bool { return job == f.job }) {
		other, marker, err := in.stagingOf(ctx, job)
		if strings.HasSuffix(marker, f.conflictSuffix()) {
			if _, err = in.finish(ctx, job); err == nil {
				err = other.Discard(ctx)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// supersedes reports whether the named file is an earlier file of the job's bookmark that this commit removes.
// Such files are the old marker, earlier totals, and files left by a commit that was given up.
func (f *layout) supersedes(name string) bool {
	hasTag := func(tag string) bool { return strings.HasPrefix(filepath.Base(name), "part-"+tag+"-") }
	isMarker := f.draft.GetFound() != nil && name == markerFile(f.draft.GetFound())
	return isMarker || slices.ContainsFunc(f.draft.GetReplacedTags(), hasTag) && !wasMoved(name)
}

// isReplaced reports whether the named file is earlier output of this job or its bookmark that the commit removes.
func (f *layout) isReplaced(name string) bool { return f.repair.mayRemove(name) || f.supersedes(name) }

// finishList adds the last entries to the files that a commit list removes: the job's own earlier output, and the
// old success mark if the result is incomplete.
func (f *layout) finishList(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	err := f.listReplaced(ctx, walk, list)
	if f.incomplete && !removesMark(list) {
		list.Remove = slices.Insert(list.Remove, 0, []byte(SuccessMark))
	}
	return err
}

// listReplaced finds the job's own earlier output files, and adds them to the files that the commit list removes.
func (f *layout) listReplaced(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	switch {
	case f.draft == nil:
		return f.listRepair(ctx, walk, list)
	case f.mode == overwrites:
	case len(f.draft.GetReplacedTags()) > 0:
		if err := f.checkReplacedRuns(ctx, walk); err != nil {
			return err
		}
		return walk(ctx, func(name string, _ time.Time) {
			if f.supersedes(name) {
				list.Remove = append(list.Remove, []byte(name))
			}
		})
	case f.draft.GetFound() != nil:
		list.Remove = append(list.Remove, []byte(markerFile(f.draft.GetFound())))
	}
	return nil
}

// prepare runs the checks that must pass before a commit writes its record. For a job with a bookmark, this is the
// last chance to detect a missing staged file. Later, any file that has left the staging folder counts as placed,
// because a consumer may already have moved it out of the output folder.
func (f *Folder) prepare(ctx context.Context, staging string, list *workpb.CommitList) error {
	hasBegun := func() bool { return f.exists(filepath.Join(staging, source.RecordName)) }
	if hasBegun() {
		return nil
	}
	err := f.claim(ctx, f, list)
	if err == nil && f.draft != nil {
		err = f.checkFiles(ctx, staging, list.GetFiles())
	}
	// If another try has begun the commit meanwhile, its changes made the checks fail, so ignore the error.
	if err != nil && hasBegun() {
		return nil
	}
	return err
}

// prepare is like Folder.prepare.
func (c *bucketCommit) prepare(ctx context.Context) error {
	if c.resumes {
		return nil
	}
	err := c.claim(ctx, c, c.list)
	if err == nil && c.draft != nil {
		err = c.checkFiles(ctx, c.list.GetFiles())
	}
	if err == nil {
		return nil
	}
	if _, missing := c.bucket.Stat(ctx, c.staged(source.RecordName)); !errors.Is(missing, fs.ErrNotExist) {
		return missing
	}
	return err
}
