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

// MissingParts implements FileTarget.
func (f *Folder) MissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error) {
	return missingParts(ctx, f.walk, runs)
}

// MissingParts implements FileTarget.
func (f *bucketFolder) MissingParts(ctx context.Context, runs []*workpb.BookmarkRun) ([]string, error) {
	if f.refused != nil {
		return nil, f.refused
	}
	return missingParts(ctx, f.walk, runs)
}

func missingParts(ctx context.Context, walk walkFunc, runs []*workpb.BookmarkRun) ([]string, error) {
	counts := map[string]int64{}
	// Count each number once, so that a copy such as part-….csv.bak can't hide a missing file.
	seen := map[string]bool{}
	err := walk(ctx, func(name string, _ time.Time) {
		stem, _, _ := strings.Cut(filepath.Base(name), ".")
		if part := partPattern().FindStringSubmatch(stem + "."); part != nil && !wasMoved(name) && !seen[stem] {
			seen[stem] = true
			counts[part[1]]++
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
		case found >= run.GetFiles():
		case found == 0:
			missing = append(missing, name)
		default:
			missing = append(missing, fmt.Sprintf("%s (%d of %d)", name, run.GetFiles()-found, run.GetFiles()))
		}
	}
	return missing, nil
}

// checkReplacedRuns fails if a file that the commit replaces has left the folder since the job was planned. The
// consumer that has taken the file would get its rows twice.
func (f *layout) checkReplacedRuns(ctx context.Context, walk walkFunc) error {
	if len(f.draft.GetReplacedRuns()) == 0 {
		return nil
	}
	missing, err := missingParts(ctx, walk, f.draft.GetReplacedRuns())
	if len(missing) > 0 {
		return processor.InputMissing("a file %s has left %s while the job ran, so its rows can't be replaced: "+
			"put it back, and run the command again", missing[0], f.path)
	}
	return err
}
