package sink

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job can replace the rows of an earlier run by removing that run's numbered files (part-TAG-…). This is
// only correct if all those files are still in the output folder, because a consumer that has moved one away would
// receive its rows twice. This file detects that by comparing the files with the bookmark's counts.

// FindMissingParts implements OutputFolder.
func (f *DiskFolder) FindMissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error) {
	return findMissingParts(ctx, f.walkFiles, runs)
}

// FindMissingParts implements OutputFolder.
func (f *bucketFolder) FindMissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error) {
	if f.openErr != nil {
		return nil, f.openErr
	}
	return findMissingParts(ctx, f.walkFiles, runs)
}

// findMissingParts describes the files of each run that lacks some, as in "part-TAG-… (2 of 5)".
func findMissingParts(ctx context.Context, walk walkFunc, runs []*workpb.BookmarkRun) ([]string, error) {
	counts := map[string]int64{}
	// Count each number once, so that a copy such as part-….csv.bak can't hide a missing file.
	seen := map[string]bool{}
	err := walk(ctx, func(name string, _ time.Time) {
		stem, _, _ := strings.Cut(filepath.Base(name), ".")
		if part := partFilePattern().FindStringSubmatch(stem + "."); part != nil && !isInNonPartitionFolder(name) && !seen[stem] {
			seen[stem] = true
			counts[part[1]]++ // by the tag in the name
		}
	})
	if err != nil {
		return nil, err
	}

	var missing []string
	for _, run := range runs {
		var found int64
		var names []string
		for _, tag := range run.GetTags() {
			found += counts[tag]
			names = append(names, "part-"+tag+"-…")
		}
		switch name := strings.Join(names, " or "); {
		case found >= run.GetFiles(): // none is missing
		case found == 0:
			missing = append(missing, name)
		default:
			missing = append(missing, fmt.Sprintf("%s (%d of %d)", name, run.GetFiles()-found, run.GetFiles()))
		}
	}
	return missing, nil
}

// checkReplacedFilesExist fails if a file that the commit replaces has left the folder since the job was planned. The
// consumer that has taken the file would get its rows twice.
func (l *folderLayout) checkReplacedFilesExist(ctx context.Context, walk walkFunc) error {
	if len(l.bookmarkDraft.GetReplacedRuns()) == 0 {
		return nil
	}
	missing, err := findMissingParts(ctx, walk, l.bookmarkDraft.GetReplacedRuns())
	if len(missing) > 0 {
		return processor.InputMissing("a file %s has left %s while the job ran, so its rows can't be replaced: "+
			"put it back, and run the command again", missing[0], l.path)
	}
	return err
}
