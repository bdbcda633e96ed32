package reader

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// mostCells limits how many values of one sample are examined. Only a wide table with short records reaches this
// limit.
const mostCells = 8 << 20

// Table is a detected CSV dialect. It also collects the columns of files, matched by name, and their types.
type Table struct {
	Dialect
	// Leader is the index of the sample from which the preamble and the header were detected.
	Leader int
	// Quoted means that the samples have fields in quotes.
	Quoted bool
	// HeaderInDoubt means that the samples don't show clearly whether the first line is a header.
	HeaderInDoubt bool
	// OtherDelimiter is a second delimiter that fits the samples about as well as Delimiter. It is empty if there
	// is none.
	OtherDelimiter string
	// OtherSkip is set if the real table may start further down. It is the number of lines above that later start,
	// or 0.
	OtherSkip int

	leader  *layout
	typed   map[int][]string // the first values of each non-text column in the sample at index Leader
	width   int              // the number of columns in a file without a header
	names   []string
	guesses []guess        // the type guess for each column name
	places  map[string]int // the index of each name, by its lower-case form
}

// Names returns the column names of a file; nil if the file ends before its header. It returns
// false if the sample ends inside the header.
func (t *Table) Names(s Sample) (names []string, ok bool) {
	if !t.Header {
		names = make([]string, t.width)
	} else if size, header := t.Head(s.Text, s.Whole); header == nil {
		return nil, size >= 0
	} else {
		names, _ = t.Fields(header)
		if len(names) == 0 { // the header has an unclosed quote
			names = []string{string(TrimLineEnd(header))}
		}
	}
	return columnNames(names), true
}

// unnamedPrefix begins the name of a column for which the header has none.
const unnamedPrefix = "column"

// columnNames converts the fields of a header to distinct names. It modifies its argument.
func columnNames(names []string) []string {
	digits := len(strconv.Itoa(len(names) - 1))
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
		if names[i] == "" {
			names[i] = fmt.Sprintf("%s%0*d", unnamedPrefix, digits, i)
		}
	}
	return Distinct(names)
}

// Distinct makes names unique by numbering duplicates as DuckDB does: a second "a" becomes "a_1". It ignores case,
// and modifies its argument.
func Distinct(names []string) []string {
	used := make(map[string]int, len(names))
	for i, name := range names {
		for key := sqlname.Fold(name); used[sqlname.Fold(names[i])] > 0; used[key]++ {
			names[i] = name + "_" + strconv.Itoa(used[key])
		}
		used[sqlname.Fold(names[i])]++
	}
	return names
}

// Add uses the values of a file to refine the column types. The names argument is the result of Names for that
// file. Bad records don't affect the types.
func (t *Table) Add(s Sample, names []string) {
	places := make([]int, len(names))
	for i, name := range names {
		place, known := t.places[sqlname.Fold(name)]
		if !known {
			place = len(t.names)
			t.places[sqlname.Fold(name)] = place
			t.names, t.guesses = append(t.names, name), append(t.guesses, guess{rules: t.leader.rules()})
		}
		places[i] = place
	}
	d := NewDecoder(Options{Dialect: t.Dialect, Fields: names})
	file := &File{}
	d.limit = min(max(batchBytes/8/max(len(names), 1), 1), maxRows)
	for block, cells := t.Records(s), 0; len(block.Text) > 0 && cells < mostCells; d.Take() {
		block = d.Add(block, file)
		for field, place := range places {
			t.guesses[place].addCells(d.cells(field))
		}
		cells += len(places) * (1 + len(d.csv.table.rows) + len(d.batch.Bad))
	}
}

// Records returns the records of a sample. It omits any preamble and header, and a last record that may be cut
// off.
func (d *Dialect) Records(s Sample) Block {
	start, _ := d.Head(s.Text, true)
	block := Block{Text: s.Text}.From(start)
	if !s.Whole {
		// longestValue is the most lines that an incomplete last record may have. A longer remainder must be the
		// result of an unclosed quote.
		const longestValue = 1000
		if size, _ := d.Whole(block.Text, false); bytes.Count(block.Text[size:], []byte{d.Newline()}) < longestValue {
			block.Text = block.Text[:size]
		}
	}
	return block
}

// addCells refines the guess with the values of a column. It skips values with invalid UTF-8, because no type
// would accept them.
func (g *guess) addCells(c *cells) {
	plain := c.DecimalMark|c.Thousands == 0 && len(c.Nulls) == 0
	for row := 0; row < len(c.rows) && !g.isText(); row++ {
		value := c.value(row)
		// Fast path for the usual case, which avoids calling add.
		if plain && g.seen && g.ruledOut|asNumber == ^typeSet(0) {
			if digits, places, ok := shortNumber(unsigned(value)); ok && digits <= 1<<53 && (places == 0 || g.fraction) {
				if places > 0 && !g.decimals.done() {
					g.decimals.add(value, digits, places)
				}
				continue
			}
		}
		if !c.isNull(value) && (c.ascii || utf8.Valid(value)) {
			g.add(value)
		}
	}
}

// mostVersionBytes limits the total size of Column.Versions over all columns, because these lists are stored in
// the job's plan.
const mostVersionBytes = 32 << 10

// Columns returns the columns of all files that were added, in the order of their first appearance.
func (t *Table) Columns() []Column {
	columns := make([]Column, len(t.names))
	order := t.leader.rules().orderIn(t.guesses)
	room := mostVersionBytes
	for i, name := range t.names {
		g := &t.guesses[i]
		c := &columns[i]
		*c = Column{Name: name, Key: name, Guessed: true, Empty: !g.seen, Ambiguity: g.ambiguity()}
		c.Type, c.TimeFormat = g.result()
		order.apply(g, c)
		if c.Type == "DOUBLE" && c.Ambiguity.Has == "" {
			c.Ambiguity = g.decimals.ambiguityByName(name)
		}
		if list := strings.Join(g.decimals.texts, " "); c.Type == "DOUBLE" && g.decimals.mayBeVersions() && len(list) <= room {
			c.Versions = list
			room -= len(list)
		}
	}
	return columns
}

// FolderType returns the type of a column whose values come from folder names. It is VARCHAR unless all values are
// booleans, numbers, dates or timestamps. Numbers with a fraction get a number type only if that type preserves
// their spelling, so that the versions 1.1 and 1.10 stay distinct.
func FolderType(values []string) string {
	all := func(test func(string) bool) bool {
		return len(values) > 0 && !slices.ContainsFunc(values, func(value string) bool { return !test(value) })
	}
	switch {
	case all(func(value string) bool { return value == "true" || value == "false" }):
		return "BOOLEAN"
	case all(isShortestFloat) && slices.ContainsFunc(values, func(value string) bool { return strings.Contains(value, ".") }):
		return "DOUBLE"
	case all(func(value string) bool { return places(value) > 0 && places(value) == places(values[0]) }):
		return fmt.Sprintf("DECIMAL(%d,%d)", folderDigits, places(values[0]))
	}
	g := guess{rules: &guessRules{never: ^(asBigint | asMoment)}}
	for _, value := range values {
		g.add([]byte(value))
	}
	typ, _ := g.result()
	return typ
}

// FitsFolder reports whether a column can hold the value in a folder's name.
func FitsFolder(c Column, value string) bool {
	if c.Type == "VARCHAR" || c.Type == FolderType([]string{value}) {
		return true
	}
	return newBuilder(c.Name, c.Type, &c, &Options{}).appendValue([]byte(value))
}

// folderDigits is the precision of a DECIMAL column whose values come from folder names.
const folderDigits = 18

// isShortestFloat reports whether text is exactly how a DOUBLE is printed, apart from a final ".0".
func isShortestFloat(text string) bool {
	f, err := strconv.ParseFloat(text, 64)
	if err != nil {
		return false
	}
	plain := strconv.FormatFloat(f, 'f', -1, 64)
	exponent := strconv.FormatFloat(f, 'e', -1, 64)
	return slices.Contains([]string{plain, plain + ".0", exponent, "nan", "inf", "-inf"}, text)
}

// places returns the number of digits after the point if text is a DECIMAL, and 0 otherwise.
func places(text string) int {
	whole, fraction, _ := strings.Cut(strings.TrimPrefix(text, "-"), ".")
	isNumber := whole != "" && strings.Trim(whole+fraction, "0123456789") == ""
	if padded := len(whole) > 1 && whole[0] == '0'; !isNumber || padded || len(whole+fraction) > folderDigits {
		return 0
	}
	return len(fraction)
}
