package sink

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"iter"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file computes and validates the names of outputs that are named after their items by a pattern, and looks up
// which of them already exist. The planner uses it to report a bad name before any work is done.

// maxFileNameBytes is the longest file name that common file systems accept.
const maxFileNameBytes = 255

// ItemOutput pairs an output file's name with the item that produces the file, such as an input file.
type ItemOutput struct {
	// Name is relative to the output folder. ItemDescription describes the item in error messages.
	Name, ItemDescription string
}

// CheckNamePattern fails if a name pattern uses a placeholder for which the items have no value.
func CheckNamePattern(pattern string, items placeholder.ItemSchema) error {
	if err := items.CheckOutputName(pattern); err != nil {
		return processor.Fatal("the job's sink.files.name %v", err)
	}
	return nil
}

// CheckOutputNames checks that the output names are valid, and that no two items have the same name.
func CheckOutputNames(outputs []ItemOutput) error {
	items := make(map[string]string, len(outputs))
	for _, o := range outputs {
		if err := checkOutputName(o.Name, o.ItemDescription); err != nil {
			return err
		}
		if other, taken := items[o.Name]; taken {
			return duplicateNameError(o.Name, other, o.ItemDescription)
		}
		items[o.Name] = o.ItemDescription
	}

	for _, o := range outputs {
		for folder := filepath.Dir(o.Name); folder != "."; folder = filepath.Dir(folder) {
			if other, taken := items[folder]; taken {
				return processor.Fatal("the output files of %s and %s would be %s and %s, one of them inside of the other: change the job's sink.files.name",
					other, o.ItemDescription, folder, o.Name)
			}
		}
	}
	return nil
}

// FindSkippedOutputs implements OutputFolder.
func (f *DiskFolder) FindSkippedOutputs(ctx context.Context, outputs []ItemOutput) ([]bool, error) {
	checked := map[string]bool{}
	for i := 0; i < len(outputs) && f.mode.sharesFolder(); i++ {
		if err := f.checkParentsAreFolders(outputs[i].Name, checked); err != nil {
			return nil, err
		}
	}
	return f.findSkippedOutputs(
		ctx,
		outputs,
		func(_ context.Context, name string) (bool, error) { return f.exists(filepath.Join(f.path, name)), nil },
	)
}

// FindSkippedOutputs implements OutputFolder.
func (f *bucketFolder) FindSkippedOutputs(ctx context.Context, outputs []ItemOutput) ([]bool, error) {
	if f.openErr != nil {
		return nil, f.openErr
	}
	return f.findSkippedOutputs(ctx, outputs, f.objectExists)
}

func (f *bucketFolder) objectExists(ctx context.Context, name string) (bool, error) {
	if hasDotSegments(name) {
		return false, invalidNameError(name, "an item", outsideFolderReason)
	}
	if err := f.checkKeyLengths([]*workpb.OutputFile{{Name: name}}); err != nil {
		return false, err
	}
	_, err := f.bucket.Stat(ctx, f.keyPrefix+name)
	return err == nil, ignoreErrNotExist(err)
}

// findSkippedOutputs implements OutputFolder.FindSkippedOutputs, given a function that looks up one name.
func (l *folderLayout) findSkippedOutputs(
	ctx context.Context, outputs []ItemOutput, exists func(context.Context, string) (bool, error),
) ([]bool, error) {
	found := make([]bool, len(outputs))
	if !l.mode.sharesFolder() {
		return found, nil
	}

	err := forEachConcurrently(ctx, outputs, func(i int, o ItemOutput) (err error) {
		if !l.mayReplace(o.Name) {
			found[i], err = exists(ctx, o.Name)
		}
		return err
	})
	if first := slices.Index(found, true); first >= 0 && !l.publishesBeforeCommit {
		return nil, processor.Fatal("%v; to run only the items whose output is missing, use --skip-existing, without --append",
			l.nameTakenError(outputs[first].Name))
	}
	return found, err
}

// ModTimes implements OutputFolder.
func (f *DiskFolder) ModTimes(ctx context.Context, names []string) (map[string]time.Time, error) {
	times := make([]time.Time, len(names))
	err := forEachConcurrently(ctx, names, func(i int, name string) error {
		info, err := f.fsys.Lstat(filepath.Join(f.path, name))
		if err == nil {
			times[i] = info.ModTime()
		} else if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.ENOTDIR) {
			return f.accessError("can't be used", err)
		}
		return nil
	})

	found := make(map[string]time.Time, len(names))
	for i, name := range names {
		if !times[i].IsZero() {
			found[name] = times[i]
		}
	}
	return found, err
}

// ModTimes implements OutputFolder. One listing is far cheaper than a request for each name.
func (f *bucketFolder) ModTimes(ctx context.Context, _ []string) (map[string]time.Time, error) {
	if f.openErr != nil {
		return nil, f.openErr
	}
	found := map[string]time.Time{}
	return found, f.walkFiles(ctx, func(name string, written time.Time) { found[name] = written })
}

// IsOlderThanInput reports whether an output was written before its input was last changed. Some buckets and file
// systems keep only whole seconds, so if the output's time has no fraction, the input's fraction is ignored too.
func IsOlderThanInput(written time.Time, input *workpb.Fragment) bool {
	changed := time.Unix(0, input.GetModifiedUnixNanos())
	if written.Nanosecond() == 0 {
		changed = changed.Truncate(time.Second)
	}
	return written.Before(changed)
}

// CommonFolder returns the deepest folder that contains all given folders, or "" if they are in different buckets.
func CommonFolder(folders iter.Seq[string]) string {
	common := ""
	for folder := range folders {
		// Move up from the common folder so far until it contains this folder too.
		for common = cmp.Or(common, folder); common != "." && !isWithinFolder(folder, common); common = location.Dir(common) {
			if common == location.Dir(common) {
				return ""
			}
		}
	}
	return common
}

// isWithinFolder reports whether path equals folder or lies below it.
func isWithinFolder(path, folder string) bool {
	_, ok := location.RelativePath(folder, path)
	return ok
}

// PlaceholderValues returns the placeholder values for an input file and its index. {dir} is relative to folder.
func PlaceholderValues(input *workpb.Fragment, index int, folder string) placeholder.Values {
	inputName := location.WithoutQuery(cmp.Or(input.GetName(), input.GetPath()))
	return placeholder.Values{
		WholeItem:  []string{inputName},
		IsFilePath: true,
		Dir:        placeholder.RelativeDir(input.GetPath(), folder),
		ItemNumber: int64(index) + 1,
	}
}

// OutputForInput returns the output file for an input file. The arguments input, index and folder are as in
// PlaceholderValues.
func OutputForInput(pattern string, input *workpb.Fragment, index int, folder string) ItemOutput {
	values := PlaceholderValues(input, index, folder)
	return ItemOutput{placeholder.ColumnNames(nil).ExpandOutputName(pattern, values), values.FormatItem()}
}

const outsideFolderReason = "is not below the output folder"

// checkOutputName refuses names that leave the folder, are reserved, or are too long.
func checkOutputName(name, input string) error {
	first, _, _ := strings.Cut(name, "/")
	why := ""
	switch {
	case name == ".", !filepath.IsLocal(name):
		why = outsideFolderReason
	case !utf8.ValidString(name), strings.ContainsRune(name, 0):
		why = "is not text"
	case strings.HasPrefix(first, SuccessFileName), strings.HasPrefix(first, stagingPrefix),
		strings.HasPrefix(first, source.BookmarkMarkerPrefix):
		why = "is a name that Millrace reserves"
	}
	for part := range strings.SplitSeq(name, "/") {
		if len(part) > maxFileNameBytes {
			why = "is too long"
		}
	}

	if why == "" {
		return nil
	}
	return invalidNameError(name, input, why)
}

func invalidNameError(name, input, why string) error {
	return processor.Fatal("the output file of %s would be %q, which %s: change the job's sink.files.name", input, name, why)
}

func duplicateNameError(name, one, other string) error {
	if one == other {
		return processor.Fatal("%s is given twice, so %s would be written twice: give it once, or leave out the job's sink.files.name", one, name)
	}
	return processor.Fatal("the output files of %s and %s would both be %s: make the job's sink.files.name unique, with {dir}/{name}, more columns or {#}",
		one, other, name)
}
