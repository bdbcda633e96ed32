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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxSiblings limits how many subfolders of one folder a commit examines when it looks for existing partitions.
const maxSiblings = 1_000_000

// match assigns each file to the existing folder that has the same partition values, even if the folder's name
// spells them differently. If further folders have those values too, match returns them as aliases, each with a
// trailing slash.
func (m *matcher) match(ctx context.Context, files []*workpb.OutputFile) (aliases []string, _ error) {
	if len(m.partitionBy) == 0 || !m.mode.shares() {
		return nil, nil
	}
	for _, file := range files {
		chosen := ""
		existing := []string{""}
		for level, name := range strings.Split(path.Clean(file.GetName()), "/") {
			var err error
			if existing, err = m.below(ctx, existing, level, name); err != nil {
				return nil, err
			}
			chosen = path.Join(chosen, name)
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

// location returns the job's time zone.
func (f *layout) location() *time.Location {
	zone, _ := time.LoadLocation(f.timeZone) // can't fail: the planner has checked the zone
	return cmp.Or(zone, time.UTC)
}

// matcher finds the existing partition folders that have given values. It lists only the ancestors of these
// folders, not the whole tree.
type matcher struct {
	*layout
	zone   *time.Location
	listed map[string]*siblings // the folders listed so far, by path
}

func (f *layout) newMatcher() *matcher {
	return &matcher{layout: f, zone: f.location(), listed: map[string]*siblings{}}
}

// siblings describes the partition folders that have the same parent folder.
type siblings struct {
	names  map[format.Value][]string
	padded map[string]string // zero-padded names such as month=01, keyed by the unpadded number
	isText bool              // readers infer a text column from these folder names
}

// below searches each folder in parents for subfolders that have the same partition value as name, which is the
// name of a new folder.
func (m *matcher) below(ctx context.Context, parents []string, level int, name string) (found []string, err error) {
	for _, parent := range parents {
		if m.listed[parent] == nil {
			m.listed[parent], err = m.list(ctx, parent, m.partitionBy[level])
			if err != nil {
				return nil, err
			}
		}
		equal := m.listed[parent].names[format.FolderValue(escapedIn(name), m.zone)]
		if old := m.listed[parent].padded[escapedIn(name)]; old != "" && len(equal) == 0 && m.replacesIntegers(m.partitionBy[level]) {
			return nil, format.Misfit("%s has leading zeros, so the result's %s would not replace it; make the column a text, with lpad() to replace that folder", old, name)
		}
		for _, old := range equal {
			if same, err := m.isSame(m.partitionBy[level], m.listed[parent], old, name); err != nil {
				return nil, err
			} else if same {
				found = append(found, path.Join(parent, old))
			}
		}
	}
	slices.Sort(found)
	return found, nil
}

// replacesIntegers reports whether the job overwrites partitions and the given partition column holds integers. In
// that case an old folder month=01 must not remain beside a new folder month=1. Spark and pyarrow read both as 1,
// and would see both the old and the new rows.
func (m *matcher) replacesIntegers(column string) bool {
	c := format.Find(m.columns, column)
	return m.mode == overwritesPartitions && c != nil && arrow.IsInteger(reader.TypeOf(c.GetType()).ID())
}

// escapedIn returns the escaped value in a folder name of the form column=value.
func escapedIn(name string) string {
	_, escaped, _ := strings.Cut(name, "=")
	return escaped
}

func (m *matcher) list(ctx context.Context, parent, column string) (*siblings, error) {
	s := &siblings{names: map[format.Value][]string{}, padded: map[string]string{}}
	var texts []string
	for e, err := range source.Entries(ctx, m.readable, location.Join(m.path, parent)) {
		if err != nil {
			return nil, fmt.Errorf("list the output folder: %w", err)
		}
		if key, escaped, ok := strings.Cut(e.Name, "="); ok && e.IsFolder && sqlname.Equal(key, column) {
			value := format.FolderValue(escaped, m.zone)
			s.names[value] = append(s.names[value], e.Name)
			if len(escaped) > 1 && escaped[0] == '0' {
				s.padded[cmp.Or(strings.TrimLeft(escaped, "0"), "0")] = e.Name
			}
			if text, ok := format.FolderText(escaped); ok {
				texts = append(texts, text)
			}
		}
		if len(texts) > maxSiblings {
			return nil, processor.Fatal("%s has more than %d partitions: choose another folder", location.Join(m.path, parent), maxSiblings)
		}
	}
	s.isText = reader.FolderType(texts) == "VARCHAR"
	return s, nil
}

// isSame reports whether two folder names that parse to the same format.Value denote the same partition. They may
// not: in a text column, 1.1 and 1.10 are different partitions. If it is unclear whether the column is text, and
// the job would delete the old folder, isSame returns an error.
func (m *matcher) isSame(column string, among *siblings, old, name string) (bool, error) {
	oldText, _ := format.FolderText(escapedIn(old))
	text, _ := format.FolderText(escapedIn(name))
	typed := format.Find(m.columns, column)
	isRecorded := false
	if c := format.Find(m.encoding.GetExisting().GetPartitions(), column); c != nil && !c.GetGuessed() {
		typed = c
		isRecorded = true
	}
	isNumber := format.FolderValue(escapedIn(name), m.zone).Kind == format.NumberValue
	mayBeText := among.isText || typed == nil && reader.FolderType([]string{oldText, text}) == "VARCHAR"
	switch {
	case oldText == text:
		return true, nil
	case typed != nil && reader.TypeOf(typed.GetType()).ID() == arrow.STRING:
		return false, nil
	case isRecorded, !isNumber, !mayBeText:
		return true, nil
	case m.mode == overwritesPartitions:
		return false, format.Misfit("%s and the result's %s are equal as numbers, but not as text; read the column as VARCHAR with --types, and spell it as the folder does", old, name)
	}
	return false, nil
}

// valuesOf returns a key for the partition that contains the named file. The key is the same however the folder
// names spell the values.
func (f *layout) valuesOf(name string, zone *time.Location) (key string) {
	folders := strings.Split(path.Dir(name), "/")
	for _, folder := range folders[:min(len(folders), len(f.partitionBy))] {
		column, escaped, hasValue := strings.Cut(folder, "=")
		key += fmt.Sprintf("%q %t %#v/", sqlname.Fold(column), hasValue, format.FolderValue(escaped, zone))
	}
	return key
}

// inPartitionsOf returns a function that reports whether a name may lie in the same partition as one of the files.
func (f *layout) inPartitionsOf(files []*workpb.OutputFile) func(name string) bool {
	if f.mode != overwritesPartitions || len(f.partitionBy) == 0 {
		return func(string) bool { return false }
	}
	zone := f.location()
	keys := map[string]bool{}
	for _, file := range files {
		keys[f.valuesOf(file.GetName(), zone)] = true
	}
	return func(name string) bool { return keys[f.valuesOf(name, zone)] }
}
