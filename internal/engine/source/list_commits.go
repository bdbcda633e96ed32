package source

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sleep"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job commits its output to a folder by adding and removing many files, so a reader that lists the folder at the
// wrong moment could see half of a result. This file makes listings consistent without a lock. It lists the files, then
// checks for signs of a concurrent commit (see commitDetector), and lists them again if there are any.
//
// A commit ends by writing _SUCCESS or a receipt, which is a file that records which job has committed.

// Package sink creates files and folders with these names, so that a job that reads the output can see the state
// of a commit.
const (
	// SuccessFileName is a file that a commit writes after its last change, unless its result is incomplete. Such a
	// commit ends with a receipt instead; see isCommitCompletionFile.
	SuccessFileName = "_SUCCESS"
	// BookmarkMarkerPrefix begins the name of the empty file that marks a folder as the output of a bookmark.
	BookmarkMarkerPrefix = "_bookmark-"
	// StagingFolderPrefix followed by a job's ID is the name of the job's staging folder.
	StagingFolderPrefix = "_millrace-"
	// CommittedStagingSuffix is appended to a local staging folder's name when its commit is finished.
	// RolledBackStagingSuffix is appended before its commit is undone.
	CommittedStagingSuffix, RolledBackStagingSuffix = ".closed", ".undone"
	// CommitRecordName is a file that exists in the staging folder while the commit is unfinished. In a bucket, the
	// commit counts as unfinished only if this file isn't empty and the object CommitMarkerName exists beside it.
	CommitRecordName, CommitMarkerName = "commit", "marker"
)

// isCommitCompletionFile reports whether a commit may have written the named file last: _SUCCESS, a job's receipt, or a
// bookmark's marker, which serves as a receipt.
func isCommitCompletionFile(name string) bool {
	return strings.HasPrefix(name, SuccessFileName) || strings.HasPrefix(name, BookmarkMarkerPrefix)
}

// ParseStagingFolderName returns the job that a staging folder's name refers to. It returns false for other names, and
// for the folder of a finished commit.
func ParseStagingFolderName(name string) (string, bool) {
	job, ok := strings.CutPrefix(strings.TrimSuffix(name, RolledBackStagingSuffix), StagingFolderPrefix)
	return job, ok && !strings.HasSuffix(name, CommittedStagingSuffix)
}

// ListBookmarkMarkers returns the bookmark markers in an input folder: the names that begin with BookmarkMarkerPrefix,
// without that prefix. If it lacks permission to list the folder, it returns no markers.
func (o Options) ListBookmarkMarkers(ctx context.Context, folder string) (markers []string, err error) {
	add := func(name string) {
		if marker, isMarker := strings.CutPrefix(name, BookmarkMarkerPrefix); isMarker {
			markers = append(markers, marker)
		}
	}

	if !location.IsURL(folder) {
		var entries []fs.DirEntry
		entries, err = o.Roots.ReadDir(folder)
		for _, entry := range entries {
			add(entry.Name())
		}
	} else if b, key, bucketErr := o.Roots.Bucket(folder); bucketErr == nil && !location.Parse(folder).IsWeb() {
		for object, listErr := range b.List(ctx, newFolderKeyPattern(key).literalFolder+BookmarkMarkerPrefix, "", true) {
			err = cmp.Or(err, listErr)
			add(path.Base(object.Key))
		}
	}

	if isOutsideDataRoots(err) || errors.Is(err, fs.ErrPermission) {
		return nil, nil
	}
	return markers, err
}

// PossibleOutputFolders returns the folders that could be the output folder of the job that wrote a file. The first is
// the file's own folder. If that is a partition folder such as day=2, its parent follows, and so on.
func PossibleOutputFolders(path string) []string {
	folders := []string{location.Dir(path)}
	for isPartitionFolder(folders[len(folders)-1]) {
		folders = append(folders, location.Dir(folders[len(folders)-1]))
	}
	return folders
}

// HasUnfinishedCommit reports whether a job is committing its output to one of the folders.
func (o Options) HasUnfinishedCommit(ctx context.Context, folders []string) bool {
	commits := newCommitDetector(o.Roots)
	for _, folder := range folders {
		commits.modTimeByFolder[folder] = time.Time{}
	}
	_, err := commits.findRecentCommits(ctx)
	return errors.Is(err, ErrUnfinishedCommit)
}

// ErrUnfinishedCommit means that a commit to an input folder is unfinished. The folder may hold only part of a job's
// result, or both old and new files.
var ErrUnfinishedCommit = errors.New("a commit is unfinished")

const (
	// maxListingAttempts is the maximum number of times that a source is listed while commits keep changing it.
	maxListingAttempts = 8
	// While a listing waits for an unfinished commit, its pauses double from minCommitBackoff to maxCommitBackoff.
	minCommitBackoff, maxCommitBackoff = 20 * time.Millisecond, 640 * time.Millisecond
)

// listCommittedFiles lists a source's files as they were at a moment when no commit was in progress. A listing is not
// atomic, so it is repeated if a commit may have run at the same time. Two equal listings, with no unfinished
// commit between them, are accepted as consistent.
func listCommittedFiles(ctx context.Context, src *pb.Source, o Options) ([]*workpb.Fragment, error) {
	var earlier []*workpb.Fragment
	var earlierCommitTimes map[string]int64
	for round := range maxListingAttempts {
		commits := newCommitDetector(o.Roots)
		attemptOptions := o
		var notes []*pb.Note // held back, so that only the accepted listing reports its notes
		if o.OnNote != nil {
			attemptOptions.OnNote = func(n *pb.Note) { notes = append(notes, n) }
		}
		list, listErr := listFilesOnce(ctx, src, attemptOptions, commits)

		var commitTimes map[string]int64
		if !o.IncludeUncommitted && !isBucketWideError(listErr) {
			var err error
			if commitTimes, err = commits.waitForCommits(ctx, o); err != nil {
				return nil, err
			}
		}

		// Accept the listing if no commit came near it, or if it equals the previous one. Also accept it if the commit
		// times haven't changed, because the listings then differ only by files that other programs add or remove.
		isQuiet := len(commitTimes) == 0
		isRepeated := round > 0 && slices.EqualFunc(list, earlier, isSameFileVersion)
		onlyOtherProgramsWrite := round > 1 && maps.Equal(commitTimes, earlierCommitTimes)
		if !commits.hasWaitedForCommit && (isQuiet || isRepeated || onlyOtherProgramsWrite) {
			for _, n := range notes {
				o.OnNote(n)
			}
			return list, listErr
		}

		earlier = list
		earlierCommitTimes = commitTimes
	}
	return nil, InputErrorf("%s: %w each time that its files are listed: try again when fewer jobs write there", src.GetFiles()[0], ErrUnfinishedCommit)
}

func isSameFileVersion(a, b *workpb.Fragment) bool {
	return a.GetPath() == b.GetPath() && a.GetVersion() == b.GetVersion()
}

// waitForCommits is like findRecentCommits, but waits briefly for unfinished commits to end.
func (d *commitDetector) waitForCommits(ctx context.Context, o Options) (map[string]int64, error) {
	for pause := minCommitBackoff; ; pause *= 2 {
		commitTimes, err := d.findRecentCommits(ctx)
		if !errors.Is(err, ErrUnfinishedCommit) || pause > maxCommitBackoff || o.SkipCommitWait {
			return commitTimes, err
		}

		d.hasWaitedForCommit = true
		if err := sleep.For(ctx, pause); err != nil {
			return nil, err
		}
	}
}

func unfinishedCommitError(folder, job string) error {
	return InputErrorf("%s: %w, so rows may be missing or doubled: wait for job %s, or if that has stopped, run `millrace admin finish %[1]s`", folder, ErrUnfinishedCommit, job)
}
