package format

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's reader refuses each record that its columns can't hold exactly. This file finds the columns that would
// hold such a record. Package stream decides whether the stream can switch to them.

// prepareForGrowth adapts how a stream reads one of its input's columns.
func (r ReadRequest) prepareForGrowth(c *textreader.Column, planned *workpb.Column, f pb.Format) {
	// ClosedColumns names every JSON column that is read and contains no STRUCT. Any other such column may hold any value.
	isUnread := f == pb.Format_FORMAT_JSON && len(r.ClosedColumns) > 0 && !c.RejectUnknownFields && !strings.Contains(c.Type, "STRUCT(")
	if isUnread && c.Source == textreader.SourceField {
		c.Source = textreader.SourceConstant
		return
	}

	// A declared STRUCT selects the fields that the user wants.
	c.RejectUnknownFields = c.RejectUnknownFields && (c.IsTypeInferred || c.IsTypeFromSchema)
	if c.IsTypeInferred {
		c.TypeWithNullLeaves = shownType(planned)
	}
}

// shownType returns a column's type, with textreader.NullOnlyType for each part that has had no value yet.
func shownType(c *workpb.Column) string {
	if c.GetEmpty() && c.GetType() == "VARCHAR" {
		return textreader.NullOnlyType
	}
	if shown := c.GetShownType(); shown != "" && textreader.WithTextForNulls(shown) == c.GetType() {
		return shown
	}
	return c.GetType()
}

// ColumnGrowth finds the changes that a stream's columns need.
type ColumnGrowth struct {
	// Format and Columns describe the input.
	Format  pb.Format
	Columns []*workpb.Column
	// ClosedColumns is as in ReadRequest. New fields are added only where it says that they are read.
	ClosedColumns []string
	// AllText declares each new column as text.
	AllText bool
	// CopiedColumns are the CSV columns that the stream only copies to its result, which may therefore become text.
	CopiedColumns []string
	// WritesCSV means that the result has no types. Nothing is then gained by giving a copied column its first type.
	WritesCSV bool
}

// ForRecord returns the new and changed columns that a bad record needs. It returns none if no growth would help.
func (g ColumnGrowth) ForRecord(bad *processor.BadRecord) (changed []*workpb.Column) {
	if !textreader.MayNeedGrowth(bad.Cause) {
		return nil
	}
	if g.Format == pb.Format_FORMAT_JSON {
		return g.forJSONRecord(bad.Record)
	}

	mismatches, _ := errors.AsType[textreader.TypeMismatches](bad.Cause)
	for _, m := range mismatches {
		c := FindColumn(g.Columns, m.Column.Name)
		typ := textreader.GrowCSVType(m)
		isCopied := slices.Contains(g.CopiedColumns, c.GetName())
		wouldBeRespelled := m.WiderType == "VARCHAR" && sqltype.IsNumber(c.GetType()) // as 007 or the version 3.10 would
		if isCopied && (wouldBeRespelled || m.IsFirstValue && g.WritesCSV) {
			typ = "VARCHAR"
		}
		changed = appendIfGrown(changed, c, typ)
		if last := FindColumn(changed, c.GetName()); isCopied && last.GetType() == "DOUBLE" {
			last.Versions = textreader.VersionSample(m.Value)
		}
	}
	return changed
}

func (g ColumnGrowth) forJSONRecord(record []byte) (changed []*workpb.Column) {
	growTo := func(c *workpb.Column, value string) {
		changed = appendIfGrown(changed, c, textreader.GrowJSONType(shownType(c), value, slices.Contains(g.ClosedColumns, c.GetName())))
	}
	if i := slices.IndexFunc(g.Columns, (*workpb.Column).GetWhole); i >= 0 {
		record = slices.Concat([]byte(`{"":`), record, []byte("}"))
		textreader.VisitJSONMembers(record, func(_, value string) { growTo(g.Columns[i], value) }) //nolint:errcheck // the record then stays bad
		return changed
	}

	seenKeys := map[string]bool{}
	err := textreader.VisitJSONMembers(record, func(key, value string) {
		if seenKeys[key] || value == "null" {
			return
		}
		seenKeys[key] = true
		if c := g.columnForKey(key); c != nil {
			growTo(c, value)
		} else if g.readsNewField(key) {
			changed = append(changed, g.newColumn(key, textreader.GrowJSONType(textreader.NullOnlyType, value, true), changed))
		}
	})
	if err != nil {
		return nil
	}
	return changed
}

// ForHeader returns the new columns that a CSV file with the given header needs.
func (g ColumnGrowth) ForHeader(names []string) (added []*workpb.Column) {
	for _, name := range names {
		if FindColumn(g.Columns, name) == nil && g.readsNewField(name) {
			added = append(added, g.newColumn(name, textreader.NullOnlyType, added))
		}
	}
	return added
}

// readsNewField reports whether a step would read a field that has no column of its name.
func (g ColumnGrowth) readsNewField(name string) bool {
	return slices.Contains(g.ClosedColumns, "") && FindColumn(g.Columns, name+OverriddenColumnSuffix) == nil
}

// columnForKey returns the column that reads a JSON key, or nil. As in the reader, only inferred columns heed case.
func (g ColumnGrowth) columnForKey(key string) *workpb.Column {
	at := slices.IndexFunc(g.Columns, func(c *workpb.Column) bool { return sourceFieldName(c) == key })
	if at < 0 {
		at = slices.IndexFunc(g.Columns, func(c *workpb.Column) bool { return !c.GetGuessed() && sqlname.Equal(sourceFieldName(c), key) })
	}
	if at < 0 {
		return nil
	}
	return g.Columns[at]
}

// newColumn returns a column for a field, under a name that neither the input nor the other new columns have.
func (g ColumnGrowth) newColumn(field, typ string, others []*workpb.Column) *workpb.Column {
	name := cmp.Or(strings.ReplaceAll(field, "\x00", ""), "C")
	if FindColumn(g.Columns, name) != nil || FindColumn(others, name) != nil {
		names := textreader.DeduplicateNames(append(ColumnNames(WithColumns(g.Columns, others)), name))
		name = names[len(names)-1]
	}

	c := &workpb.Column{Name: name, Type: "VARCHAR", Guessed: !g.AllText}
	if name != field {
		c.Member = &field
	}
	if c.Guessed {
		setShownType(c, typ)
	}
	return c
}

// appendIfGrown appends a copy of a column with another type, unless that is its type already or the job declares it.
func appendIfGrown(changed []*workpb.Column, c *workpb.Column, typ string) []*workpb.Column {
	if typ == shownType(c) || !c.GetGuessed() && !c.GetOfSchema() {
		return changed
	}
	grown := proto.CloneOf(c)
	if shownType(c) != textreader.NullOnlyType {
		grown.InitialType = cmp.Or(c.GetInitialType(), c.GetType())
	}
	// The value has a decimal point, which settles the notation.
	if typ == "DOUBLE" && c.GetNotation() == workpb.Notation_NOTATION_UNKNOWN {
		grown.Notation = workpb.Notation_NOTATION_UNSPECIFIED
	}
	setShownType(grown, typ)
	return append(changed, grown)
}

// setShownType is the reverse of shownType.
func setShownType(c *workpb.Column, shown string) {
	isNewTime := strings.Count(shown, "TIME") > strings.Count(c.GetType(), "TIME")
	c.RefusesNanoseconds = c.GetRefusesNanoseconds() || isNewTime
	c.Type = textreader.WithTextForNulls(shown)
	c.Empty = false
	c.ShownType = ""
	if shown != c.Type {
		c.ShownType = shown
	}
}

// WithColumns returns a copy of columns in which each changed column replaces its namesake, or else comes last.
func WithColumns(columns, changed []*workpb.Column) []*workpb.Column {
	columns = slices.Clone(columns)
	for _, c := range changed {
		if at := slices.Index(columns, FindColumn(columns, c.GetName())); at >= 0 {
			columns[at] = c
		} else {
			columns = append(columns, c)
		}
	}
	return columns
}

// DeclareColumns returns columns as a user would declare them with --types.
func DeclareColumns(columns []*workpb.Column) string {
	list := make([]string, len(columns))
	for i, c := range columns {
		list[i] = jobspec.QuoteIdentifierIfNeeded(c.GetName()) + " " + c.GetType()
	}
	return strings.Join(list, ", ")
}
