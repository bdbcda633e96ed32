package reader

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/sqlname"
)

// mostCells limits the values of one sample that are looked at. Only a wide table with short
// records has that many.
const mostCells = 8 << 20

// Table is a detected CSV dialect. It collects the columns of files, united by name, and their types.
type Table struct {
	Dialect
	// Leader is the index of the sample that decided about the preamble and the header.
	Leader int
	// Quoted means that the samples have fields in quotes.
	Quoted bool
	// HeaderInDoubt means that the samples leave open whether the first line is a header.
	HeaderInDoubt bool
	// OtherDelimiter fits the samples about as well as Delimiter. It is empty if none does.
	OtherDelimiter string
	// OtherSkip is the number of lines above a later place where the table may begin; 0 if there is none.
	OtherSkip int

	leader  *layout
	typed   map[int][]string // the leader's first values in its columns that aren't text
	width   int              // of a file without a header
	names   []string
	guesses []guess        // one for each name
	places  map[string]int // of the names, in lower case
}

// Names returns the column names of a file; nil if the file ends before its header. It returns
// false if the sample ends inside the header.
func (t *Table) Names(s Sample) (names []string, ok bool) {
	if !t.Header {
		names = make([]string, t.width)
	} else if size, header := t.Head(s.Text, s.Whole); header == nil {
		return nil, size >= 0
	} else if names, _ = t.Fields(header); len(names) == 0 { // a quote without an end
		names = []string{string(TrimLineEnd(header))}
	}
	digits := len(strconv.Itoa(len(names) - 1))
	for i, name := range names {
		if names[i] = strings.TrimSpace(name); names[i] == "" {
			names[i] = fmt.Sprintf("column%0*d", digits, i)
		}
	}
	return Distinct(names), true
}

// Distinct numbers duplicate names as DuckDB does, ignoring case: a, a_1. It changes its argument.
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

// Add takes the values of a file into account. Names are the result of Names for that file. Bad
// records have no influence on types.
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
	d, file := NewDecoder(Options{Dialect: t.Dialect, Fields: names}), &File{}
	d.limit = min(max(batchBytes/8/max(len(names), 1), 1), maxRows)
	for block, cells := t.Records(s), 0; len(block.Text) > 0 && cells < mostCells; d.Take() {
		block = d.Add(block, file)
		for field, place := range places {
			t.guesses[place].addCells(d.cells(field))
		}
		cells += len(places) * (1 + len(d.csv.table.rows) + len(d.batch.Bad))
	}
}

// Records returns a sample without its head, and without a last record that may be incomplete.
func (d *Dialect) Records(s Sample) Block {
	start, _ := d.Head(s.Text, true)
	block := Block{Text: s.Text}.From(start)
	if !s.Whole {
		const longestValue = 1000 // in lines; a longer rest follows a quote that has no end
		if size, _ := d.Whole(block.Text, false); bytes.Count(block.Text[size:], []byte{d.Newline()}) < longestValue {
			block.Text = block.Text[:size]
		}
	}
	return block
}

// addCells adds the values of a column. Invalid UTF-8 is bad in every type, and is left out.
func (g *guess) addCells(c *cells) {
	plain := c.DecimalMark|c.Thousands == 0 && len(c.Nulls) == 0
	for row := 0; row < len(c.rows) && !g.isText(); row++ {
		value := c.value(row)
		if plain && g.seen && g.ruledOut|asNumber == ^typeSet(0) { // the usual case, without the calls of add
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

// mostVersionBytes limits the Versions of all columns together, which are part of a job's plan.
const mostVersionBytes = 32 << 10

// Columns returns the columns of all files that were added, in the order of their first appearance.
func (t *Table) Columns() []Column {
	columns, order, room := make([]Column, len(t.names)), t.leader.rules().orderIn(t.guesses), mostVersionBytes
	for i, name := range t.names {
		g, c := &t.guesses[i], &columns[i]
		*c = Column{Name: name, Key: name, Guessed: true, Empty: !g.seen, Doubt: g.doubt()}
		c.Type, c.TimeFormat = g.result()
		order.apply(g, c)
		if c.Type == "DOUBLE" && c.Doubt.Has == "" {
			c.Doubt = g.decimals.doubtByName(name)
		}
		if list := strings.Join(g.decimals.texts, " "); c.Type == "DOUBLE" && g.decimals.mayBeVersions() && len(list) <= room {
			c.Versions, room = list, room-len(list)
		}
	}
	return columns
}

// FolderType returns the type of a column from the values in folder names. It is VARCHAR unless all values are
// booleans, numbers, dates or timestamps. A number with a fraction must keep its text, so the versions 1.1 and
// 1.10 stay apart.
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

// folderDigits is the precision of a folder's DECIMAL.
const folderDigits = 18

// isShortestFloat reports whether a DOUBLE is written as this text, apart from a final ".0".
func isShortestFloat(text string) bool {
	f, err := strconv.ParseFloat(text, 64)
	if err != nil {
		return false
	}
	plain, exponent := strconv.FormatFloat(f, 'f', -1, 64), strconv.FormatFloat(f, 'e', -1, 64)
	return slices.Contains([]string{plain, plain + ".0", exponent, "nan", "inf", "-inf"}, text)
}

// places returns the digits after the point of a DECIMAL's text; 0 for another text.
func places(text string) int {
	whole, fraction, _ := strings.Cut(strings.TrimPrefix(text, "-"), ".")
	isNumber := whole != "" && strings.Trim(whole+fraction, "0123456789") == ""
	if padded := len(whole) > 1 && whole[0] == '0'; !isNumber || padded || len(whole+fraction) > folderDigits {
		return 0
	}
	return len(fraction)
}
