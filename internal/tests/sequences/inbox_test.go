//go:build linux && cgo

package sequences

import (
	"compress/gzip"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// sale is a record of a routine's input.
type sale struct {
	id, n int
	shop  string
}

func (s sale) time() string { return fmt.Sprintf("2026-01-31 %02d:%02d:00", s.n%3, s.n%60) }

// delivery is an input file. It keeps its identity when it grows or is renamed.
type delivery struct {
	sales      []sale
	unfinished *sale // a last sale of which only half the line is written so far; may be nil
	isPacked   bool
	read       int // how many of the sales earlier runs have processed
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
	sure(w.Write([]byte(text)))
	must(w.Close())
	return packed.String()
}

// inbox is the model of a routine (a series of --incremental runs). It has the input files, and the records that
// the output should reflect.
type inbox struct {
	files map[string]*delivery // the current input files, by name
	known map[string]*delivery // the files that the last run saw, by their name at that time
	taken map[string][]sale    // the processed records, by the name that their file had at the time
}

func (b *inbox) names() []string { return slices.Sorted(maps.Keys(b.files)) }

// forget models the effect of --overwrite, or of switching to another output.
func (b *inbox) forget() {
	b.known, b.taken = map[string]*delivery{}, map[string][]sale{}
	for _, d := range b.files {
		d.read = 0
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
	upserts  // a new sale replaces the sale with the same ID
	replaces // each input file has its own output file, which is replaced
)

// take updates the model for a successful run, which processes the new records.
func (b *inbox) take(p policy) {
	changed := b.changed()
	for name, d := range b.files {
		fresh := d.sales[d.read:]
		switch isChanged := slices.Contains(changed, name); {
		case isChanged && p == leavesOut:
			continue
		case isChanged && p == skips:
			fresh = nil
		case p == replaces:
			b.taken[name], fresh = nil, d.sales
		case p == upserts:
			b.drop(fresh)
		}
		maps.DeleteFunc(b.known, func(_ string, other *delivery) bool { return other == d })
		b.taken[name], b.known[name], d.read = append(b.taken[name], fresh...), d, len(d.sales)
	}
}

// drop takes the earlier versions of some sales out of the output.
func (b *inbox) drop(sales []sale) {
	for _, s := range sales {
		for name, taken := range b.taken {
			b.taken[name] = slices.DeleteFunc(taken, func(old sale) bool { return old.id == s.id })
		}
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
