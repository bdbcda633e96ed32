package sink

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Programs spell the same partition value in different ways, such as price=1.5 and price=1.50. If a job that adds to an
// existing output used its own spelling, an append would split a partition over two folders, and an overwrite would
// leave the old rows in place. This file therefore matches new partition folders with existing ones by their parsed
// values, one level of the path at a time.

// maxPartitionsPerFolder limits how many subfolders of one folder a commit examines when it looks for existing
// partitions.
const maxPartitionsPerFolder = 1_000_000

// assignExistingFolders assigns each file to the existing folder that has the same partition values, even if the
// folder's name spells them differently. If further folders have those values too, it returns them as aliases, each
// with a trailing slash.
func (m *partitionMatcher) assignExistingFolders(ctx context.Context, files []*workpb.OutputFile) (aliases []string, _ error) {
	if len(m.partitionBy) == 0 || !m.mode.sharesFolder() {
		return nil, nil
	}
	for _, file := range files {
		chosen := ""
		existing := []string{""}
		for level, name := range strings.Split(path.Clean(file.GetName()), "/") {
			var err error
			if existing, err = m.findEqualSubfolders(ctx, existing, level, name); err != nil {
				return nil, err
			}
			chosen = path.Join(chosen, name)
			// Prefer the job's own spelling if it exists, and otherwise the first existing one.
			if len(existing) > 0 && !slices.Contains(existing, chosen) && utf8.ValidString(existing[0]) {
				chosen = existing[0]
			}
		}

		file.Name = chosen
		for _, folder := range existing {
			if folder != chosen {
				aliases = append(aliases, folder+"/")
			}
		}
	}
	return aliases, nil
}

// loadTimeZone returns the job's time zone.
func (l *folderLayout) loadTimeZone() *time.Location {
	zone, _ := time.LoadLocation(l.timeZone) // can't fail: the planner has checked the zone
	return cmp.Or(zone, time.UTC)
}

// partitionMatcher finds the existing partition folders that have given values. It lists only the ancestors of these
// folders, not the whole tree.
type partitionMatcher struct {
	*folderLayout
	jobZone        *time.Location
	listingsByPath map[string]*partitionListing // the folders listed so far, by path
}

func (l *folderLayout) newPartitionMatcher() *partitionMatcher {
	return &partitionMatcher{folderLayout: l, jobZone: l.loadTimeZone(), listingsByPath: map[string]*partitionListing{}}
}

// partitionListing describes the partition folders that have the same parent folder.
type partitionListing struct {
	foldersByValue     map[format.PartitionValue][]string
	zeroPaddedByNumber map[string]string // zero-padded names such as month=01, keyed by the unpadded number
	isInferredAsText   bool              // readers infer a text column from these folder names
}

// findEqualSubfolders searches each folder in parents for subfolders that have the same partition value as name, which
// is the name of a new folder.
func (m *partitionMatcher) findEqualSubfolders(ctx context.Context, parents []string, level int, name string) (found []string, err error) {
	for _, parent := range parents {
		if m.listingsByPath[parent] == nil {
			m.listingsByPath[parent], err = m.listPartitions(ctx, parent, m.partitionBy[level])
			if err != nil {
				return nil, err
			}
		}

		listing := m.listingsByPath[parent]
		escaped := escapedPartitionValue(name)
		equal := listing.foldersByValue[format.ParsePartitionValue(escaped, m.jobZone)]
		if old := listing.zeroPaddedByNumber[escaped]; old != "" && len(equal) == 0 && m.overwritesIntegerPartitions(m.partitionBy[level]) {
			return nil, format.SchemaMismatchError("%s has leading zeros, so the result's %s would not replace it; make the column a text, with lpad() to replace that folder", old, name)
		}
		for _, old := range equal {
			if same, err := m.isSamePartition(m.partitionBy[level], listing, old, name); err != nil {
				return nil, err
			} else if same {
				found = append(found, path.Join(parent, old))
			}
		}
	}
	slices.Sort(found)
	return found, nil
}

// overwritesIntegerPartitions reports whether the job overwrites partitions and the given partition column holds
// integers. In that case an old folder month=01 must not remain beside a new folder month=1. Spark and pyarrow read
// both as 1, and would see both the old and the new rows.
func (m *partitionMatcher) overwritesIntegerPartitions(column string) bool {
	c := format.FindColumn(m.resultColumns, column)
	return m.mode == modeOverwritePartitions && c != nil && arrow.IsInteger(textreader.ToArrowType(c.GetType()).ID())
}

// escapedPartitionValue returns the escaped value in a folder name of the form column=value.
func escapedPartitionValue(name string) string {
	_, escaped, _ := strings.Cut(name, "=")
	return escaped
}

// listPartitions lists the subfolders of parent that are named column=value.
func (m *partitionMatcher) listPartitions(ctx context.Context, parent, column string) (*partitionListing, error) {
	listing := &partitionListing{foldersByValue: map[format.PartitionValue][]string{}, zeroPaddedByNumber: map[string]string{}}
	var texts []string
	for e, err := range source.ListFolder(ctx, m.readRoots, location.Join(m.path, parent)) {
		if err != nil {
			return nil, fmt.Errorf("list the output folder: %w", err)
		}
		if key, escaped, ok := strings.Cut(e.Name, "="); ok && e.IsFolder && sqlname.Equal(key, column) {
			value := format.ParsePartitionValue(escaped, m.jobZone)
			listing.foldersByValue[value] = append(listing.foldersByValue[value], e.Name)
			if len(escaped) > 1 && escaped[0] == '0' {
				listing.zeroPaddedByNumber[cmp.Or(strings.TrimLeft(escaped, "0"), "0")] = e.Name
			}
			if text, ok := format.UnescapePartitionValue(escaped); ok {
				texts = append(texts, text)
			}
		}
		if len(texts) > maxPartitionsPerFolder {
			return nil, processor.Fatal("%s has more than %d partitions: choose another folder", location.Join(m.path, parent), maxPartitionsPerFolder)
		}
	}
	listing.isInferredAsText = textreader.InferPartitionType(texts) == "VARCHAR"
	return listing, nil
}

// isSamePartition reports whether two folder names that parse to the same format.PartitionValue denote the same
// partition. They may not: in a text column, 1.1 and 1.10 are different partitions. If it is unclear whether the column
// is text, and the job would delete the old folder, isSamePartition returns an error.
func (m *partitionMatcher) isSamePartition(column string, among *partitionListing, old, name string) (bool, error) {
	oldText, _ := format.UnescapePartitionValue(escapedPartitionValue(old))
	text, _ := format.UnescapePartitionValue(escapedPartitionValue(name))

	// Prefer the type that the existing files record to the type of the result's column.
	typed := format.FindColumn(m.resultColumns, column)
	isRecorded := false
	if c := format.FindColumn(m.encoding.GetExisting().GetPartitions(), column); c != nil && !c.GetGuessed() {
		typed = c
		isRecorded = true
	}

	isNumber := format.ParsePartitionValue(escapedPartitionValue(name), m.jobZone).Kind == format.NumberValue
	mayBeText := among.isInferredAsText || typed == nil && textreader.InferPartitionType([]string{oldText, text}) == "VARCHAR"
	switch {
	case oldText == text:
		return true, nil
	case typed != nil && textreader.ToArrowType(typed.GetType()).ID() == arrow.STRING:
		return false, nil
	case isRecorded, !isNumber, !mayBeText:
		return true, nil
	case m.mode == modeOverwritePartitions:
		return false, format.SchemaMismatchError("%s and the result's %s are equal as numbers, but not as text; read the column as VARCHAR with --types, and spell it as the folder does", old, name)
	}
	return false, nil
}

// partitionKey returns a key for the partition that contains the named file. The key is the same however the folder
// names spell the values.
func (l *folderLayout) partitionKey(name string, zone *time.Location) (key string) {
	folders := strings.Split(path.Dir(name), "/")
	for _, folder := range folders[:min(len(folders), len(l.partitionBy))] {
		column, escaped, hasValue := strings.Cut(folder, "=")
		key += fmt.Sprintf("%q %t %#v/", sqlname.FoldCase(column), hasValue, format.ParsePartitionValue(escaped, zone))
	}
	return key
}

// inSamePartitionFunc returns a function that reports whether a name may lie in the same partition as one of the files.
func (l *folderLayout) inSamePartitionFunc(files []*workpb.OutputFile) func(name string) bool {
	if l.mode != modeOverwritePartitions || len(l.partitionBy) == 0 {
		return func(string) bool { return false }
	}
	zone := l.loadTimeZone()
	keys := map[string]bool{}
	for _, file := range files {
		keys[l.partitionKey(file.GetName(), zone)] = true
	}
	return func(name string) bool { return keys[l.partitionKey(name, zone)] }
}
