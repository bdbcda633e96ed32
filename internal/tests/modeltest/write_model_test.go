//go:build linux && cgo

package modeltest

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// This file models the content of a destination, and decides which writes Millrace must accept or refuse. It does no
// I/O. afterCommit and afterRetry return a new model, so the test can compute the expected state before it runs a
// command, and keep the old state if the command is refused.

// nullText is the text that stands for a NULL value in the model.
const nullText = "<NULL>"

// modelRow is a row that the user has written. Each value has one spelling, whatever its type: 1, and never 1.0.
type modelRow struct {
	values    map[string]string
	writtenBy *writeJob
}

// writeMode says what a write does with the earlier rows. It is the name of a flag.
type writeMode string

const (
	modeCreate              writeMode = ""
	modeAppend              writeMode = "append"
	modeOverwrite           writeMode = "overwrite"
	modeOverwritePartitions writeMode = "overwrite-partitions"
)

// fileLayout describes the format and partitioning of a folder's files. In a write's layout, an empty field means that
// the user has left out that option.
type fileLayout struct {
	format      string // includes the compression of a text format, as in csv.gz
	compression string // for Parquet only
	partitionBy string
}

// matchesWhereSet reports whether each non-empty field of l equals the same field of other.
func (l fileLayout) matchesWhereSet(other fileLayout) bool {
	return cmp.Or(l.format, other.format) == other.format &&
		cmp.Or(l.compression, other.compression) == other.compression &&
		cmp.Or(l.partitionBy, other.partitionBy) == other.partitionBy
}

// requiredOutcome says what Millrace must do with a step.
type requiredOutcome string

const (
	mustAccept requiredOutcome = "must be accepted"
	mustRefuse requiredOutcome = "must be refused"
	mayRefuse  requiredOutcome = "may be refused"
)

// destinationModel is what a destination should hold.
type destinationModel struct {
	isTable, hasKey bool // the key is the column id
	layout          fileLayout
	rows            []modelRow
	// schemaDefiningWrites are the writes that have determined the destination's columns and types.
	schemaDefiningWrites []*writeJob
}

// requiredWriteOutcome says whether a write must be accepted. Millrace may accept or refuse different columns and
// types, but if it accepts them, all readers must see the right rows.
func (m *destinationModel) requiredWriteOutcome(w *writeJob) requiredOutcome {
	startsOver := len(m.schemaDefiningWrites) == 0 || w.mode == modeOverwrite && !m.isTable
	hasRows := len(m.rows) > 0
	switch {
	// There are no partitions to overwrite.
	case w.mode == modeOverwritePartitions && cmp.Or(w.partitionBy, m.layout.partitionBy) == "":
		return mustRefuse
	case startsOver:
		return mustAccept
	// Adding to existing rows needs --append, or a key.
	case hasRows && w.mode == modeCreate && !m.hasKey:
		return mustRefuse
	case hasRows && m.conflictsWithLayout(w.fileLayout):
		return mustRefuse
	// An empty folder may still have a layout, and csv may or may not match csv.gz.
	case !hasRows && !m.isTable, !w.matchesWhereSet(m.layout):
		return mayRefuse
	case !m.matchesAllSchemas(w):
		return mayRefuse
	}
	return mustAccept
}

// requiredRetryOutcome says whether a retry must be accepted. That is the case as long as all of the job's rows are
// still in the output, and can be distinguished from other rows.
func (m *destinationModel) requiredRetryOutcome(w *writeJob) requiredOutcome {
	own := len(slices.DeleteFunc(slices.Clone(m.rows), func(r modelRow) bool { return r.writtenBy != w }))
	isIntact := own == len(w.rows)-len(w.deadLetterRows)

	// isAnonymous means that nothing in the table identifies the job's rows, and isOvertaken that a later job has
	// written to the partition that the retry replaces.
	isAnonymous := m.isTable && !m.hasKey && w.hasOrderBy
	isOvertaken := slices.ContainsFunc(m.rows, func(r modelRow) bool {
		return m.isInRetriedPartition(r, w) && r.writtenBy.sequenceNumber > w.sequenceNumber
	})
	if !isIntact || isAnonymous || isOvertaken || !m.matchesAllSchemas(w) {
		return mayRefuse
	}
	return mustAccept
}

// conflictsWithLayout reports whether a write's options contradict the layout of the folder's files. The format csv
// matches any compression, such as csv.gz.
func (m *destinationModel) conflictsWithLayout(options fileLayout) bool {
	if strings.HasPrefix(m.layout.format, options.format) {
		options.format = ""
	}
	return !options.matchesWhereSet(m.layout)
}

func (m *destinationModel) matchesAllSchemas(w *writeJob) bool {
	return !slices.ContainsFunc(m.schemaDefiningWrites, func(earlier *writeJob) bool { return !m.hasCompatibleColumns(w, earlier) })
}

// hasCompatibleColumns reports whether a write has all columns of an earlier write. Extra columns are allowed only in a
// folder whose format is not CSV.
func (m *destinationModel) hasCompatibleColumns(w, earlier *writeJob) bool {
	if strings.HasPrefix(m.layout.format, "csv") {
		return slices.Equal(w.columns, earlier.columns)
	}
	lacksOne := slices.ContainsFunc(earlier.columns, func(c column) bool { return !slices.Contains(w.columns, c) })
	return !lacksOne && (!m.isTable || len(w.columns) == len(earlier.columns))
}

// afterCommit returns the model after a write has committed some of its rows.
func (m destinationModel) afterCommit(w *writeJob, how writeMode, rows []modelRow) destinationModel {
	// A new row replaces the old rows with the same ID or, when partitions are overwritten, in the same partition.
	identity := "id"
	if how == modeOverwritePartitions {
		identity = cmp.Or(w.partitionBy, m.layout.partitionBy)
	}
	isReplaced := func(old modelRow) bool {
		return how == modeOverwrite || slices.ContainsFunc(rows, func(r modelRow) bool { return r.equalInColumns(old, identity) })
	}
	m.rows = append(slices.DeleteFunc(slices.Clone(m.rows), isReplaced), rows...)

	// A table keeps the schema of its first write, whereas each file of a folder has its own.
	if how == modeOverwrite && !m.isTable {
		m.schemaDefiningWrites = nil
	}
	if len(m.schemaDefiningWrites) == 0 || !m.isTable {
		m.schemaDefiningWrites = append(slices.Clone(m.schemaDefiningWrites), w)
	}
	return m
}

// afterRetry returns the model after a retry has added the rows that had failed. If the job replaces partitions,
// the added rows replace only rows from earlier jobs.
func (m destinationModel) afterRetry(w *writeJob) destinationModel {
	m.rows = slices.DeleteFunc(slices.Clone(m.rows), func(r modelRow) bool {
		return m.isInRetriedPartition(r, w) && r.writtenBy.sequenceNumber < w.sequenceNumber
	})
	return m.afterCommit(w, modeAppend, w.deadLetterRows)
}

// isInRetriedPartition reports whether a row lies in a partition that the retry of w will replace.
func (m *destinationModel) isInRetriedPartition(r modelRow, w *writeJob) bool {
	return w.mode == modeOverwritePartitions && r.equalInColumns(w.deadLetterRows[0], m.layout.partitionBy)
}

// equalInColumns reports whether two rows have equal values in the given comma-separated columns.
func (r modelRow) equalInColumns(other modelRow, columns string) bool {
	return !slices.ContainsFunc(strings.Split(columns, ","), func(name string) bool { return r.values[name] != other.values[name] })
}

// observedRow is a row as a reader returns it. Each value is a string, or nil for NULL.
type observedRow map[string]any

// matchesObservedRows reports whether a reader has given exactly the model's rows.
func (m *destinationModel) matchesObservedRows(seen []observedRow) bool {
	isMissing := func(r modelRow) bool { return !slices.ContainsFunc(seen, r.matchesObserved) }
	return len(seen) == len(m.rows) && !slices.ContainsFunc(m.rows, isMissing)
}

// matchesObserved reports whether a reader's row equals this row. Columns that other writes have added must be NULL.
func (r modelRow) matchesObserved(seen observedRow) bool {
	for name, value := range seen {
		if _, written := r.values[name]; !written && value != nil {
			return false
		}
	}
	for _, c := range r.writtenBy.columns {
		got, isText := seen[c.name].(string)
		if !isText {
			got = nullText
		}
		if want := r.values[c.name]; !c.valuesEqual(want, got) && !r.writtenBy.hasWarnedOfChange(c.name, want, got) {
			return false
		}
	}
	return true
}

// valuesEqual compares an expected value with the text that a reader has returned. It allows for the reader using a
// wider type, such as 1.0 for 1.
func (c column) valuesEqual(want, got string) bool {
	if want == got || c.sqlType == "VARCHAR" {
		return want == got
	}
	if number, err := strconv.ParseFloat(got, 64); err == nil {
		return want == fmt.Sprint(number)
	}
	return want == strings.TrimSuffix(strings.TrimSuffix(got, ".000000"), " 00:00:00")
}

func (r modelRow) String() string { return fmt.Sprint(r.values) }

// matchesObservedIDs reports whether a reader has returned rows with the model's IDs. It ignores the other values.
func (m *destinationModel) matchesObservedIDs(seen []observedRow) bool {
	isMissing := func(r modelRow) bool {
		return !slices.ContainsFunc(seen, func(s observedRow) bool { return s["id"] == r.values["id"] })
	}
	return len(seen) == len(m.rows) && !slices.ContainsFunc(m.rows, isMissing)
}
