package bookmark

import (
	"slices"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A run is one execution of an incremental job, together with its retries. A bookmark remembers which commits belong to
// each run, because their tags identify the run's files in the output folder. A later job can then replace those files
// when it reads the same input again.

// MaxRememberedRuns limits how many runs a bookmark remembers. Only the files of these runs can be replaced.
const MaxRememberedRuns = 10_000

// FindRuns returns the runs with the given numbers. It returns false if the bookmark doesn't remember all of them.
func (d *Draft) FindRuns(numbers map[uint64]bool) (found []*workpb.BookmarkRun, ok bool) {
	for _, run := range d.BaseCommit.GetRuns() {
		if numbers[run.GetNumber()] {
			found = append(found, run)
		}
	}
	return found, len(found) == len(numbers)
}

// ReplaceRuns makes the commit remove the files of earlier runs, and drop the records that those runs have
// dead-lettered. The output gets a new edition.
func (d *Draft) ReplaceRuns(runs []*workpb.BookmarkRun) {
	d.ReplacedRuns = runs
	d.ReplacedTags = append(d.ReplacedTags, CommitTagsOfRuns(runs)...)
	d.Marker.Edition = editionFromMarker(d.Marker)
}

// CommitTagsOfRuns returns the tags of all commits of some runs.
func CommitTagsOfRuns(runs []*workpb.BookmarkRun) (tags []string) {
	for _, run := range runs {
		tags = append(tags, run.GetTags()...)
	}
	return tags
}

// recordRun removes the replaced runs from a new commit, and adds the commit's files to its own run.
func recordRun(c *bookmarkpb.Commit, d *workpb.BookmarkDraft, files int64) {
	replaced := CommitTagsOfRuns(d.GetReplacedRuns())
	// A run is identified by the tag of its first commit.
	c.Runs = slices.DeleteFunc(c.Runs, func(run *workpb.BookmarkRun) bool { return slices.Contains(replaced, run.GetTags()[0]) })

	// A retry starts no run. If its run was forgotten, the retry's files alone would be mistaken for all of that run's
	// files.
	if d.GetRun() != 0 && !d.GetRetry() {
		c.Runs = appendDroppingOldest(MaxRememberedRuns, c.Runs, &workpb.BookmarkRun{Number: d.GetRun()})
	}

	for _, run := range c.Runs {
		if run.GetNumber() == d.GetRun() {
			run.Tags = append(run.Tags, d.GetMarker().GetTag())
			run.Files += files
		}
	}
}
