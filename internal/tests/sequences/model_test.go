//go:build linux && cgo

package sequences

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// null is the text that stands for a NULL value in the model.
const null = "<NULL>"

// row is a row that the user has written. Each value has one spelling, whatever its type: 1, and never 1.0.
type row struct {
	values map[string]string
	by     *write
}

// mode says what a write does with the earlier rows. It is the name of a flag.
type mode string

const (
	create            mode = ""
	add               mode = "append"
	overwrite         mode = "overwrite"
	replacePartitions mode = "overwrite-partitions"
)

// layout describes the format and partitioning of a folder's files. In a write's layout, an empty field means that
// the user has left out that option.
type layout struct {
	format      string // includes the compression of a text format, as in csv.gz
	compression string // for Parquet only
	partitionBy string
}

// admits reports whether each non-empty field of l equals the same field of other.
func (l layout) admits(other layout) bool {
	return cmp.Or(l.format, other.format) == other.format &&
		cmp.Or(l.compression, other.compression) == other.compression &&
		cmp.Or(l.partitionBy, other.partitionBy) == other.partitionBy
}

// verdict says what Millrace must do with a step.
type verdict string

const (
	mustAccept verdict = "must be accepted"
	mustRefuse verdict = "must be refused"
	mayRefuse  verdict = "may be refused"
)

// model is what a destination should hold.
type model struct {
	isTable, hasKey bool // the key is the column id
	layout          layout
	rows            []row
	// shapers are the writes that have determined the destination's columns and types.
	shapers []*write
}

// judge says whether a write must be accepted. Millrace may accept or refuse different columns and types, but
// if it accepts them, all readers must see the right rows.
func (m *model) judge(w *write) verdict {
	startsOver := len(m.shapers) == 0 || w.mode == overwrite && !m.isTable
	hasRows := len(m.rows) > 0
	switch {
	case w.mode == replacePartitions && cmp.Or(w.partitionBy, m.layout.partitionBy) == "":
		return mustRefuse
	case startsOver:
		return mustAccept
	case hasRows && w.mode == create && !m.hasKey:
		return mustRefuse
	case hasRows && m.conflicts(w.layout):
		return mustRefuse
	case !hasRows && !m.isTable, !w.admits(m.layout):
		return mayRefuse
	case !m.fitsAll(w):
		return mayRefuse
	}
	return mustAccept
}

// judgeRetry says whether a retry must be accepted. That is the case as long as all of the job's rows are still in
// the output, and can be distinguished from other rows.
func (m *model) judgeRetry(w *write) verdict {
	own := len(slices.DeleteFunc(slices.Clone(m.rows), func(r row) bool { return r.by != w }))
	isIntact := own == len(w.rows)-len(w.locked)
	isAnonymous := m.isTable && !m.hasKey && w.sorts
	isOvertaken := slices.ContainsFunc(m.rows, func(r row) bool { return m.competes(r, w) && r.by.number > w.number })
	if !isIntact || isAnonymous || isOvertaken || !m.fitsAll(w) {
		return mayRefuse
	}
	return mustAccept
}

// conflicts reports whether a write's options contradict the layout of the folder's files. The format csv matches
// any compression, such as csv.gz.
func (m *model) conflicts(options layout) bool {
	if strings.HasPrefix(m.layout.format, options.format) {
		options.format = ""
	}
	return !options.admits(m.layout)
}

func (m *model) fitsAll(w *write) bool {
	return !slices.ContainsFunc(m.shapers, func(earlier *write) bool { return !m.fits(w, earlier) })
}

// fits reports whether a write has all columns of an earlier write. Extra columns are allowed only in a folder
// whose format is not CSV.
func (m *model) fits(w, earlier *write) bool {
	if strings.HasPrefix(m.layout.format, "csv") {
		return slices.Equal(w.columns, earlier.columns)
	}
	lacksOne := slices.ContainsFunc(earlier.columns, func(c column) bool { return !slices.Contains(w.columns, c) })
	return !lacksOne && (!m.isTable || len(w.columns) == len(earlier.columns))
}

// after returns the model after a write has committed some of its rows.
func (m model) after(w *write, how mode, rows []row) model {
	identity := "id"
	if how == replacePartitions {
		identity = cmp.Or(w.partitionBy, m.layout.partitionBy)
	}
	isReplaced := func(old row) bool {
		return how == overwrite || slices.ContainsFunc(rows, func(r row) bool { return r.agrees(old, identity) })
	}
	m.rows = append(slices.DeleteFunc(slices.Clone(m.rows), isReplaced), rows...)
	if how == overwrite && !m.isTable {
		m.shapers = nil
	}
	if len(m.shapers) == 0 || !m.isTable {
		m.shapers = append(slices.Clone(m.shapers), w)
	}
	return m
}

// afterRetry returns the model after a retry has added the rows that had failed. If the job replaces partitions,
// the added rows replace only rows from earlier jobs.
func (m model) afterRetry(w *write) model {
	m.rows = slices.DeleteFunc(slices.Clone(m.rows), func(r row) bool { return m.competes(r, w) && r.by.number < w.number })
	return m.after(w, add, w.locked)
}

// competes reports whether a row lies in a partition that the retry of w will replace.
func (m *model) competes(r row, w *write) bool {
	return w.mode == replacePartitions && r.agrees(w.locked[0], m.layout.partitionBy)
}

// agrees reports whether two rows have equal values in the given comma-separated columns.
func (r row) agrees(other row, columns string) bool {
	return !slices.ContainsFunc(strings.Split(columns, ","), func(name string) bool { return r.values[name] != other.values[name] })
}

// seenRow is a row as a reader returns it. Each value is a string, or nil for NULL.
type seenRow map[string]any

// isSeenIn reports whether a reader has given exactly the model's rows.
func (m *model) isSeenIn(seen []seenRow) bool {
	isMissing := func(r row) bool { return !slices.ContainsFunc(seen, r.isSeenAs) }
	return len(seen) == len(m.rows) && !slices.ContainsFunc(m.rows, isMissing)
}

func (r row) isSeenAs(seen seenRow) bool {
	for name, value := range seen {
		if _, written := r.values[name]; !written && value != nil {
			return false
		}
	}
	for _, c := range r.by.columns {
		got, isText := seen[c.name].(string)
		if !isText {
			got = null
		}
		if want := r.values[c.name]; !c.equal(want, got) && !r.by.excuses(c.name, want, got) {
			return false
		}
	}
	return true
}

// equal compares an expected value with the text that a reader has returned. It allows for the reader using a
// wider type, such as 1.0 for 1.
func (c column) equal(want, got string) bool {
	if want == got || c.kind == "VARCHAR" {
		return want == got
	}
	if number, err := strconv.ParseFloat(got, 64); err == nil {
		return want == fmt.Sprint(number)
	}
	return want == strings.TrimSuffix(strings.TrimSuffix(got, ".000000"), " 00:00:00")
}

func (r row) String() string { return fmt.Sprint(r.values) }

// hasIDsOf reports whether a reader has returned rows with the model's IDs. It ignores the other values.
func (m *model) hasIDsOf(seen []seenRow) bool {
	isMissing := func(r row) bool {
		return !slices.ContainsFunc(seen, func(s seenRow) bool { return s["id"] == r.values["id"] })
	}
	return len(seen) == len(m.rows) && !slices.ContainsFunc(m.rows, isMissing)
}
