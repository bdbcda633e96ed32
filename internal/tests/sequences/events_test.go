//go:build linux && cgo

package sequences

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// event is something that happens between two runs of a routine.
type event struct {
	name       string
	isPossible func(*routine) bool // nil if the event is always possible
	happen     func(*routine)
}

var (
	adding  = event{"add a file", nil, (*routine).add}
	growing = event{"grow a file", nil, (*routine).grow}
	moving  = event{"move the project", (*routine).canMove, func(r *routine) { r.move("mv") }}

	afterKills = []event{adding, growing, moving}
	deliveries = []event{
		adding, adding, growing, growing,
		{"rename a file", nil, (*routine).extendName},
		{"rotate a file", nil, (*routine).rotate},
		{"replace a file", nil, (*routine).replace},
		{"delete a file", func(r *routine) bool { return len(r.logs()) > 1 }, func(r *routine) { r.remove(r.anyFile()) }},
	}
	accidents = []event{
		moving,
		{"copy the project", (*routine).canMove, func(r *routine) { r.move("cp", pick(r.T, "-r", "-a")) }},
		{"deliver a copy", func(r *routine) bool { return r.policy != upserts }, (*routine).deliverCopy},
		{"deliver a file again", nil, (*routine).deliverAgain},
		{"deliver a file again", nil, (*routine).deliverAgain},
		{"lose the store", nil, (*routine).loseStore},
		{"restore the store", func(r *routine) bool { return r.store != "" }, func(r *routine) { r.restore(r.store) }},
		{"restore the output", (*routine).isLocal, func(r *routine) { r.restore(r.outputName) }},
		{"remove the output", nil, (*routine).removeOutput},
		{"empty the table", (*routine).hasTableRows, (*routine).emptyTable},
		{"edit the query", func(r *routine) bool { return r.program == "" }, (*routine).editQuery},
	}
)

// happen picks a random event among those that are possible now, and carries it out.
func (r *routine) happen(events []event) {
	e := pick(r.T, slices.DeleteFunc(slices.Clone(events), func(e event) bool { return e.isPossible != nil && !e.isPossible(r) })...)
	r.Log(e.name)
	r.counts.add("event", e.name)
	e.happen(r)
}

func (r *routine) drawSales() (sales []sale) {
	for range 1 + below(r.T, 3) {
		sales = append(sales, sale{id: r.next(), n: below(r.T, 100), shop: pick(r.T, "east", "west", "north")})
	}
	return sales
}

func (r *routine) fileName() string { return fmt.Sprint(pick(r.T, "a", "z"), r.next(), ".", r.format) }

// logs returns the names of the files that are not compressed.
func (r *routine) logs() []string {
	return slices.DeleteFunc(r.names(), func(name string) bool { return r.files[name].isPacked })
}

func (r *routine) anyFile() string { return pick(r.T, r.logs()...) }

// inputPath returns the path of an input file, or its key in the bucket.
func (r *routine) inputPath(name string) string {
	if r.isLocal() {
		return filepath.Join(r.project, "in", name)
	}
	return filepath.Join(filepath.Base(r.dir), "in", name)
}

func (r *routine) write(name string, d *delivery) {
	r.Logf("%s: %+v", name, *d)
	if r.files[name] = d; r.isLocal() {
		writeFile(r.inputPath(name), d.content(r.format))
	} else {
		r.bucket.Put(r.inputPath(name), d.content(r.format))
	}
}

func (r *routine) remove(name string) {
	r.Log("rm", name)
	if delete(r.files, name); r.isLocal() {
		must.Do(os.Remove(r.inputPath(name)))
	} else {
		r.bucket.Remove(r.inputPath(name))
	}
}

func (r *routine) rename(from, to string) {
	if !r.isLocal() {
		r.write(to, r.files[from])
		r.remove(from)
		return
	}
	r.Log("mv", from, to)
	must.Do(os.Rename(r.inputPath(from), r.inputPath(to)))
	r.files[to] = r.files[from]
	delete(r.files, from)
}

// extendName renames a file. The new name extends the old one, which is the evidence that it is the same file.
func (r *routine) extendName() {
	name := r.anyFile()
	r.rename(name, fmt.Sprint(name, "-", r.fileName()))
}

func (r *routine) add() { r.write(r.fileName(), &delivery{sales: r.drawSales()}) }

func (r *routine) grow() {
	name := r.anyFile()
	d := r.files[name]
	d.finishLine()
	d.sales, d.mayRepeat = append(d.sales, r.drawSales()...), false
	if r.isLocal() && r.policy != replaces && chance(r.T, 30) {
		d.unfinished = &r.drawSales()[0]
	}
	r.write(name, d)
}

func (d *delivery) finishLine() {
	if d.unfinished != nil {
		d.sales, d.unfinished = append(d.sales, *d.unfinished), nil
	}
}

// keepWriting keeps changing the modification time of files with an unfinished last line, until stop is called. They
// must look as if they were still being written, however slow the test is.
func (r *routine) keepWriting() (stop func()) {
	var paths []string
	for name, d := range r.files {
		if d.unfinished != nil {
			paths = append(paths, r.inputPath(name))
		}
	}
	return longtest.KeepTouching(paths...)
}

// rotate does what logrotate does, with or without the options compress and copytruncate.
func (r *routine) rotate() {
	name := r.anyFile()
	d, older := r.files[name], name+".old."+r.format
	if r.files[older] != nil && chance(r.T, 70) {
		r.rename(older, older+".old."+r.format)
	}
	switch below(r.T, 3) {
	case 0:
		r.rename(name, older)
	case 1:
		r.write(older, d)
	case 2:
		d.finishLine()
		d.isPacked = true
		r.write(older+".gz", d)
	}
	r.write(name, &delivery{sales: r.drawSales()})
}

// replace delivers different records under an existing file name, or corrects that file's first record.
func (r *routine) replace() {
	name, sales := r.anyFile(), r.drawSales()
	if chance(r.T, 50) {
		sales = slices.Clone(r.files[name].sales)
		sales[0].n++
	}
	r.write(name, &delivery{sales: sales})
}

// deliverCopy adds a file that begins with the records of an existing file. It does nothing unless the last run
// saw the existing file under its current name.
func (r *routine) deliverCopy() {
	if name := r.anyFile(); r.known[name] == r.files[name] {
		r.write(r.fileName(), &delivery{sales: slices.Concat(r.files[name].sales, r.drawSales())})
	}
}

// deliverAgain removes a file, and delivers its records under an unrelated name: alone, packed, or followed by more.
// It does nothing unless the last run has read all of the file under its current name.
func (r *routine) deliverAgain() {
	name := r.anyFile()
	old := r.files[name]
	if r.known[name] != old || old.read < len(old.sales) || old.unfinished != nil {
		return
	}
	r.remove(name)
	d, name := &delivery{sales: slices.Clone(old.sales), mayRepeat: r.policy != replaces}, r.fileName()
	switch below(r.T, 3) {
	case 0:
		d.sales, d.mayRepeat = append(d.sales, r.drawSales()...), false
	case 1:
		d.isPacked, name = true, name+".gz"
		r.add() // other events need a file that is not packed
	}
	r.write(name, d)
}

func (r *routine) canMove() bool { return r.isLocal() && r.hasKnownFile() }

// move copies or moves the project's folder with the given program, and continues the routine in the new folder.
func (r *routine) move(program string, flags ...string) {
	to := filepath.Join(r.dir, r.newName())
	must.Do(exec.Command(program, append(flags, r.project, to)...).Run())
	r.project = to
}

func (r *routine) loseStore() {
	switch r.obstacles = []*note.Kind{note.BookmarkLost}; {
	case !r.isLocal():
		r.lab.store = r.lab.t.TempDir()
		r.lab.restartCluster()
	case r.store == "":
		r.store = "state"
	default:
		must.Do(os.RemoveAll(filepath.Join(r.project, r.store)))
	}
}

// restore replaces the store or the output with a backup that lacks the latest run.
func (r *routine) restore(name string) {
	backup := filepath.Join(r.dir, r.newName())
	must.Do(exec.Command("cp", "-a", filepath.Join(r.project, name), backup).Run())
	r.add()
	r.try(nil)
	path := filepath.Join(r.project, name) // compute the path again, as r.try may have moved the project after a kill
	must.Do(os.RemoveAll(path))
	must.Do(os.Rename(backup, path))
	r.obstacles = []*note.Kind{note.BookmarkDiffers}
}

func (r *routine) removeOutput() {
	switch {
	case r.toTable:
		must.Get(r.conn.Exec(context.Background(), "DROP TABLE "+r.outputName))
	case r.isLocal():
		must.Do(os.RemoveAll(filepath.Join(r.project, r.outputName)))
	default:
		for _, key := range r.bucket.Keys(r.outputName + "/") {
			r.bucket.Remove(key)
		}
	}
	if r.bookmark != "" {
		r.obstacles = []*note.Kind{note.MarkerMissing}
	} else {
		r.forget()
	}
}

func (r *routine) hasTableRows() bool {
	if !r.toTable {
		return false
	}
	rows, _, err := r.destination().read()
	return len(must.Get(rows, err)) > 0
}

func (r *routine) emptyTable() {
	statement := pick(r.T, "TRUNCATE $", "DELETE FROM $", "CREATE TABLE twin (LIKE $ INCLUDING ALL); DROP TABLE $; ALTER TABLE twin RENAME TO $")
	must.Get(r.conn.Exec(context.Background(), strings.ReplaceAll(statement, "$", r.outputName)))
	r.obstacles = []*note.Kind{note.TableEmptied}
}

func (r *routine) editQuery() {
	// Add input, because only a run with new input checks the query against the saved state.
	if r.hasState() {
		r.add()
	}
	r.query, r.obstacles = strings.Replace(r.query, anyID, anyID+" - 1", 1), []*note.Kind{note.QueryChanged}
}
