//go:build linux && cgo

package sequences

import (
	"compress/gzip"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/tests/must"
)

// sale is a record of a routine's input.
type sale struct {
	id, n int
	shop  string
	from  *delivery // set once a run has processed the sale
}

func (s sale) time() string { return fmt.Sprintf("2026-01-31 %02d:%02d:00", s.n%3, s.n%60) }

// delivery is an input file. It keeps its identity when it grows or is renamed.
type delivery struct {
	sales      []sale
	unfinished *sale // a last sale of which only half the line is written so far; may be nil
	isPacked   bool
	mayRepeat  bool // the file has all the content of one that is gone, and nothing else
	read       int  // how many of the sales earlier runs have processed
}

func (d *delivery) content(format string) string {
	text, line := "id,shop,n,ts\n", "%d,%s,%d,%s\n"
	if format == "jsonl" {
		text, line = "", `{"id":%d,"shop":"%s","n":%d,"ts":"%s"}`+"\n"
	}
	spell := func(s sale) string { return fmt.Sprintf(line, s.id, s.shop, s.n, s.time()) }
	for _, s := range d.sales {
		text += spell(s)
	}
	if d.unfinished != nil {
		whole := spell(*d.unfinished)
		text += whole[:len(whole)/2]
	}
	if !d.isPacked {
		return text
	}
	var packed strings.Builder
	w := gzip.NewWriter(&packed)
	must.Get(w.Write([]byte(text)))
	must.Do(w.Close())
	return packed.String()
}

// inbox is the model of a routine (a series of --incremental runs). It has the input files, and the records that
// the output should reflect.
type inbox struct {
	files map[string]*delivery // the current input files, by name
	known map[string]*delivery // the files that the last run saw, by their name at that time
	taken map[string][]sale    // the processed records, by the name that their file had at the time

	hasSkipped bool // the output lacks the new content of a changed file
}

func (b *inbox) names() []string { return slices.Sorted(maps.Keys(b.files)) }

// forget models the effect of --overwrite, or of switching to another output.
func (b *inbox) forget() {
	b.known, b.taken = map[string]*delivery{}, map[string][]sale{}
	b.hasSkipped = false
	for _, d := range b.files {
		d.read, d.mayRepeat = 0, false
	}
}

// repeats returns the names of the files that are left out until the user says whether they are new.
func (b *inbox) repeats() []string {
	return slices.DeleteFunc(b.names(), func(name string) bool { return !b.files[name].mayRepeat })
}

// decideRepeats models the effect of --if-changed add and skip on files that may repeat others.
func (b *inbox) decideRepeats(add, skip bool) {
	for _, name := range b.repeats() {
		d := b.files[name]
		d.mayRepeat = !add && !skip
		if skip {
			d.read, b.hasSkipped = len(d.sales), true
		}
	}
}

// changed returns the names of the files whose content was replaced since the last run. It skips a name if the
// earlier file was only renamed, and still exists.
func (b *inbox) changed() []string {
	present := slices.Collect(maps.Values(b.files))
	return slices.DeleteFunc(b.names(), func(name string) bool {
		return b.files[name].read > 0 || b.known[name] == nil || slices.Contains(present, b.known[name])
	})
}

// hasKnownFile reports whether any file is still as the last run saw it.
func (b *inbox) hasKnownFile() bool {
	return slices.ContainsFunc(b.names(), func(name string) bool {
		d := b.files[name]
		return b.known[name] == d && d.read == len(d.sales)
	})
}

// policy says what a run does with a changed file.
type policy int

const (
	leavesOut policy = iota
	skips
	adds
	corrects // the new content replaces the rows of the old content
	upserts  // a new sale replaces the sale with the same ID
	replaces // each input file has its own output file, which is replaced
)

// take updates the model for a successful run, which processes the new records.
func (b *inbox) take(p policy) {
	changed := b.changed()
	for name, d := range b.files {
		fresh := d.sales[d.read:]
		switch isChanged := slices.Contains(changed, name); {
		case d.mayRepeat, isChanged && p == leavesOut:
			continue
		case isChanged && p == skips:
			fresh, b.hasSkipped = nil, true
		case isChanged && p == corrects:
			b.drop(func(old sale) bool { return old.from == b.known[name] })
		case p == replaces:
			b.taken[name], fresh = nil, d.sales
		case p == upserts:
			b.drop(func(old sale) bool { return slices.ContainsFunc(fresh, func(s sale) bool { return s.id == old.id }) })
		}
		for _, s := range fresh {
			s.from = d
			b.taken[name] = append(b.taken[name], s)
		}
		maps.DeleteFunc(b.known, func(_ string, other *delivery) bool { return other == d })
		b.known[name], d.read = d, len(d.sales)
	}
}

// drop takes some sales out of the output.
func (b *inbox) drop(isOutdated func(sale) bool) {
	for name, taken := range b.taken {
		b.taken[name] = slices.DeleteFunc(taken, isOutdated)
	}
}

// overAll wraps a query so that its input is all records that the runs have processed.
func (b *inbox) overAll(query string) string {
	var rows []string
	for _, s := range slices.Concat(slices.Collect(maps.Values(b.taken))...) {
		rows = append(rows, fmt.Sprintf("(%d, '%s', %d, TIMESTAMP '%s')", s.id, s.shop, s.n, s.time()))
	}
	return fmt.Sprintf("(WITH input(id, shop, n, ts) AS (VALUES %s) %s)", strings.Join(rows, ", "), query)
}
