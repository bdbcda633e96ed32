//go:build linux && cgo

package sequences

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestErrandsOnOneMachine(t *testing.T) { runErrands(t, "run") }
func TestErrandsOnACluster(t *testing.T)   { runErrands(t, "submit", "--wait") }

func runErrands(t *testing.T, verb ...string) {
	inLanes(t, func(l *lab, counts *tally) func(*rapid.T, string) {
		if verb[0] == "submit" {
			l.startCluster()
		}
		return func(t *rapid.T, dir string) { (&errand{T: t, lab: l, dir: dir, counts: counts, verb: verb}).run() }
	})
}

// order is an input record for the function charge.
type order struct {
	ID  int    `json:"id"`
	Dir string `json:"dir"`
}

// charge does for a record what testdata/charge.sh does for an item.
func charge(_ context.Context, o order, emit func(answer)) error {
	if _, err := os.Stat(filepath.Join(o.Dir, "locks", fmt.Sprint(o.ID))); err == nil {
		return fmt.Errorf("record %d is locked", o.ID)
	}
	must.Do(must.Get(os.CreateTemp(filepath.Join(o.Dir, "calls"), fmt.Sprint(o.ID, ".*"))).Close())
	emit(answer{ID: o.ID, Version: 1})
	return nil
}

// errand is one incremental job that pays for a call for each item or record, with its runs.
type errand struct {
	*rapid.T
	books
	lab    *lab
	dir    string
	counts *tally
	verb   []string
	serial int // the last number that was used for a name, an ID or a version

	lastJob string // the ID of the job that has the last run's bad records
	stopped string // the ID of a function's job that has stopped, until the next run has finished it
}

func (e *errand) next() int                   { e.serial++; return e.serial }
func (e *errand) path(names ...string) string { return filepath.Join(e.dir, filepath.Join(names...)) }

// mishaps lists what may happen between two runs of an errand. An entry does nothing if it doesn't apply.
var mishaps = []struct {
	name   string
	happen func(*errand) (applies bool)
}{
	{"add input", (*errand).add},
	{"add input", (*errand).add},
	{"add input", (*errand).add},
	{"recover", func(e *errand) bool { return e.unlock(70) }},
	{"correct a file", (*errand).correct},
	{"correct a file", (*errand).correct},
	{"rename a file", (*errand).rename},
	{"remove input", (*errand).remove},
	{"delete an output", (*errand).deleteOutput},
	{"make an output by hand", (*errand).makeOutput},
	{"edit the command", func(e *errand) bool { return e.editCommand(30) }},
	{"change the limit", (*errand).changeLimit},
}

func (e *errand) run() {
	e.begin()
	for range pick(e.T, 3, 4, 5) {
		for count := pick(e.T, 0, 1, 2, 2, 3); count > 0; {
			if m := pick(e.T, mishaps...); m.happen(e) {
				e.counts.add("event", m.name)
				count--
			}
		}
		e.catchUp()
		if e.isBroken() && chance(e.T, 80) {
			e.editCommand(0)
		}
	}
	e.counts.add("job", string(e.kind), fmt.Sprint("named outputs ", e.isNamed))
}

func (e *errand) begin() {
	e.books = books{kind: pick(e.T, ofFiles, ofFiles, ofLines, ofValues, ofRecords, ofRecords), version: 1}
	e.isNamed = e.kind != ofRecords && chance(e.T, 50)
	e.inputs, e.locked = map[string][]int{}, map[int]bool{}
	e.forget()
	for _, name := range []string{"in", "locks", "calls"} {
		must.Do(os.Mkdir(e.path(name), 0o755))
	}
	writeFile(e.path("charge.sh"), string(must.Get(os.ReadFile("testdata/charge.sh"))))
	e.changeLimit()
	e.editCommand(15)
	e.add()
}

// newID returns the ID of a new item or record, whose calls sometimes fail.
func (e *errand) newID() int {
	id := e.next()
	if chance(e.T, 30) {
		e.Log("lock", id)
		e.locked[id] = true
		writeFile(e.path("locks", fmt.Sprint(id)), "")
	}
	return id
}

// unlock lets the given percentage of the failing calls succeed from now on.
func (e *errand) unlock(percent int) bool {
	ids := slices.Sorted(maps.Keys(e.locked))
	for _, id := range ids {
		if chance(e.T, percent) {
			e.Log("unlock", id)
			delete(e.locked, id)
			must.Do(os.Remove(e.path("locks", fmt.Sprint(id))))
		}
	}
	return len(ids) > 0
}

func (e *errand) add() bool {
	for range pick(e.T, 1, 2, 3) {
		switch e.kind {
		case ofLines, ofValues:
			id := e.newID()
			e.write(fmt.Sprint(id), id)
		case ofFiles:
			e.write(e.fileName(), e.newID())
		case ofRecords:
			// One call succeeds, because a function that never does fails its job.
			e.write(e.fileName(), e.next(), e.newID(), e.newID())
		}
	}
	return true
}

func (e *errand) fileName() string {
	extension := ".txt"
	if e.kind == ofRecords {
		extension = ".jsonl"
	}
	return fmt.Sprint(pick(e.T, "a", "z"), e.next(), extension)
}

func (e *errand) write(name string, ids ...int) {
	e.Logf("%s: %v", name, ids)
	e.inputs[name] = ids
	switch e.kind {
	case ofFiles:
		writeFile(e.path("in", name), fmt.Sprintln(ids[0]))
	case ofRecords:
		var text string
		for _, id := range ids {
			text += fmt.Sprintf(`{"id":%d,"dir":%q}`+"\n", id, e.dir)
		}
		writeFile(e.path("in", name), text)
	}
}

func (e *errand) correct() bool {
	if !e.kind.hasFiles() {
		return false
	}
	name := pick(e.T, e.names()...)
	ids := slices.Clone(e.inputs[name])
	ids[len(ids)-1] = e.newID()
	e.write(name, ids...)
	return true
}

// rename keeps the file's size and time, which is the evidence that it is the same file.
func (e *errand) rename() bool {
	if !e.kind.hasFiles() {
		return false
	}
	from, to := pick(e.T, e.names()...), e.fileName()
	e.Log("mv", from, to)
	must.Do(os.Rename(e.path("in", from), e.path("in", to)))
	e.inputs[to] = e.inputs[from]
	delete(e.inputs, from)
	return true
}

func (e *errand) remove() bool {
	if len(e.inputs) == 1 {
		return false
	}
	name := pick(e.T, e.names()...)
	e.Log("rm", name)
	delete(e.inputs, name)
	must.Do(os.RemoveAll(e.path("in", name)))
	return true
}

func (e *errand) deleteOutput() bool {
	if !e.isNamed || len(e.rows) == 0 {
		return false
	}
	e.deleteOutputOf(pick(e.T, e.rows...).input)
	return true
}

func (e *errand) deleteOutputOf(name string) {
	e.Log("rm the output of", name)
	must.Do(os.Remove(e.path("out", name+".out")))
	e.dropOutput(name)
}

// makeOutput writes the output of an item that no run has finished. It is newer or older than any input.
func (e *errand) makeOutput() bool {
	name := pick(e.T, e.names()...)
	if !e.isNamed || e.hasOutput(name) || e.known[name].ids != nil {
		return false
	}
	made := outputRow{input: name, isOld: chance(e.T, 50)}
	e.Logf("by hand: %+v", made)
	e.rows = append(e.rows, made)
	writeFile(e.path("out", name+".out"), made.line())
	at := time.Now().Add(time.Hour)
	if made.isOld {
		at = time.Now().Add(-time.Hour)
	}
	must.Do(os.Chtimes(e.path("out", name+".out"), at, at))
	return true
}

// editCommand changes the program's command, which has a typo afterwards in the given percentage of cases.
func (e *errand) editCommand(percent int) bool {
	if e.kind == ofRecords {
		return false
	}
	e.version = e.next()
	if chance(e.T, percent) {
		e.version = -e.version
	}
	return true
}

func (e *errand) changeLimit() bool {
	e.maxBad = pick(e.T, noLimit, noLimit, 1, 2, 9)
	if e.kind == ofRecords {
		e.maxBad = pick(e.T, noLimit, 2, 9, 9, 9)
	}
	return true
}

func (e *errand) arguments(flags []string) []string {
	args := slices.Concat(e.verb, flags, []string{"--incremental", "--retries=0", "-o", e.path("out") + "/"})
	option := func(applies bool, flag string) {
		if applies {
			args = append(args, flag)
		}
	}
	option(e.maxBad != noLimit, fmt.Sprint("--max-bad=", e.maxBad))
	// A job that stops cancels its running calls, which may then be paid again.
	option(e.maxBad != noLimit || e.kind == ofRecords, "-j1")
	option(e.isNamed && e.kind == ofFiles, "--output-name={name}.out")
	option(e.isNamed && e.kind != ofFiles, "--output-name={}.out")
	option(e.isNamed && chance(e.T, 20) && !slices.Contains(flags, overwriting), "--skip-existing")
	if e.kind == ofRecords {
		return append(args, "--function=charge", "--output-format=json", e.path("in"))
	}
	args = append(args, fmt.Sprintf("--command=sh %s %s %d {}", e.path("charge.sh"), e.dir, e.version), "--command-output=lines")
	switch e.kind {
	case ofValues:
		return slices.Concat(args, []string{":::"}, e.names())
	case ofLines:
		writeFile(e.path("in", "list.txt"), strings.Join(e.names(), "\n")+"\n")
		return append(args, "--each-line", e.path("in", "list.txt"))
	}
	return append(args, e.path("in"))
}

func (e *errand) execute(args ...string) outcome {
	if args[0] != "dead" && chance(e.T, 50) {
		args = slices.Insert(args, 1, "-q")
	}
	o := e.lab.readyShell().run(command{Dir: e.dir, Args: args})
	e.Logf("millrace %q\nstatus %d: %s", args, o.Status, o.Stderr)
	return o
}

// catchUp runs the job, and follows the advice of its notes. Sometimes it stops early.
func (e *errand) catchUp() {
	o := e.try(nil)
	for round := 0; chance(e.T, 80); round++ {
		advice := o.note(note.OlderOutputs, note.ChangedReplaceable, note.ChangedFiles, note.RecordsWait)
		switch {
		case round == 3:
			return
		case advice != nil:
			o = e.try(e.follow(advice))
		case len(e.failed) > 0 && chance(e.T, 30):
			e.counts.add("advice", "failed items", "retry")
			e.unlock(70)
			e.check(e.execute("retry", e.lastJob), e.retryItems())
		default:
			return
		}
	}
}

// follow applies one of the remedies that a note suggests, and returns the extra flags for the next run.
func (e *errand) follow(n *pb.Note) []string {
	remedy := pickRemedy(e.T, n)
	switch {
	case note.RecordsWait.Is(n):
		e.settle(n, remedy)
		return nil
	case note.OlderOutputs.Is(n) && chance(e.T, 60):
		e.counts.add("advice", n.GetKind(), "delete them")
		for _, name := range e.older() {
			e.deleteOutputOf(name)
		}
		return nil
	// An overwrite commits only a complete result, and so does a replacement without a limit.
	case remedy.GetDeletesData(), slices.Contains(remedy.GetFlags(), replacing) && e.maxBad == noLimit:
		e.cure()
	}
	e.counts.add("advice", n.GetKind(), remedy.GetText())
	return remedy.GetFlags()
}

// cure removes the causes of all failures.
func (e *errand) cure() {
	e.unlock(100)
	if e.isBroken() {
		e.editCommand(0)
	}
}

// settle retries or drops the waiting records that a note names.
func (e *errand) settle(n *pb.Note, remedy *pb.Remedy) {
	job := n.GetValues()["job"]
	i := slices.IndexFunc(e.waiting, func(p pile) bool { return p.job == job })
	if i < 0 {
		e.Fatalf("no records of job %s wait", job)
	}
	// A retry needs all files of its job.
	if !e.isIntact(e.waiting[i]) {
		remedy = n.GetRemedies()[1]
	}
	args := remedy.GetCommand()[1:]
	e.counts.add("advice", n.GetKind(), args[0])
	var want verdictOfRun
	if args[0] == "retry" {
		e.unlock(70)
		want = e.retry(i)
	} else {
		e.waiting = slices.Delete(e.waiting, i, i+1)
	}
	e.check(e.execute(args...), want)
}

// try runs the job, and checks the rule in the package comment. If the run is refused or stops, try removes the cause
// and runs it again.
func (e *errand) try(flags []string) outcome {
	o := e.execute(e.arguments(flags)...)
	refusal := o.note(note.QueryChanged)
	if want := e.refusesCommand(flags); want != (refusal != nil) {
		e.Fatalf("the changed command is refused: got %t, want %t", !want, want)
	}
	if refusal != nil {
		e.check(o, verdictOfRun{status: 1})
		e.counts.add("run", "refused")
		flags = append(flags, e.follow(refusal)...)
		if slices.Contains(flags, overwriting) {
			flags = []string{overwriting}
		}
		return e.try(flags)
	}
	if e.stops(flags) {
		return e.resume(o, flags)
	}
	e.lastJob, e.stopped = cmp.Or(e.stopped, o.jobID()), ""
	want := e.take(flags, e.lastJob)
	e.check(o, want)
	e.checkNotes(o, want)
	e.counts.add("run", fmt.Sprint("status ", o.Status), fmt.Sprint("leaves something out ", len(e.failed)+len(e.waiting) > 0))
	return o
}

func (o outcome) jobID() string {
	return cmp.Or(o.summary().GetLocal().GetJournal(), o.summary().GetJob().GetId())
}

// resume follows a run that has exceeded its limit. The calls that have succeeded count for the next run.
func (e *errand) resume(o outcome, flags []string) outcome {
	if o.Status != 1 || !saysFailed.MatchString(o.Stderr) {
		e.Fatalf("the run has too many bad records, but has status %d", o.Status)
	}
	e.counts.add("run", "stopped")
	if e.kind == ofRecords { // failed items pass to the next job instead
		e.stopped = o.jobID()
	}
	replacesRows := slices.Contains(flags, overwriting) || slices.Contains(flags, replacing)
	addsItems := e.kind != ofRecords && !replacesRows
	e.isResumed = addsItems && !e.isBroken() // a corrected command makes another job
	if addsItems && chance(e.T, 50) {
		e.mendInput(flags)
	}
	if e.isBroken() || chance(e.T, 50) {
		e.cure()
	} else {
		e.maxBad = 99
	}
	return e.try(flags)
}

// mendInput corrects or removes a new item for which a stopped run has failed, or would have.
func (e *errand) mendInput(flags []string) {
	for _, name := range e.trial().choose(flags) {
		if !e.fails(e.inputs[name][0]) || e.known[name].ids != nil || len(e.inputs) == 1 {
			continue
		}
		if e.kind == ofValues { // other values make another job
			return
		}
		e.counts.add("event", "mend the input of a stopped run")
		if e.kind == ofFiles && chance(e.T, 50) {
			e.mended = name
			e.write(name, e.next())
			return
		}
		e.Log("rm", name)
		delete(e.inputs, name)
		must.Do(os.RemoveAll(e.path("in", name)))
		return
	}
}

var saysFailed = regexp.MustCompile(`failed|bad record|sent to the dead letters|dead-lettered`)

// check compares a command's status, its calls and the output with the model.
func (e *errand) check(o outcome, want verdictOfRun) {
	var calls []int
	for name := range filesBelow(e.path("calls")) {
		id, _, _ := strings.Cut(name, ".")
		calls = append(calls, must.Get(strconv.Atoi(id)))
		must.Do(os.Remove(e.path("calls", name)))
		e.counts.add("calls")
	}
	slices.Sort(calls)
	slices.Sort(want.calls)
	if !slices.Equal(calls, want.calls) {
		e.Fatalf("the paid calls are %v, want %v", calls, want.calls)
	}
	var lines []string
	for name, content := range filesBelow(e.path("out")) {
		for line := range strings.Lines(content) {
			if e.isNamed {
				line = name + ": " + line
			}
			lines = append(lines, line)
		}
	}
	slices.Sort(lines)
	if !slices.Equal(lines, e.lines()) {
		e.Fatalf("the output has\n%s\nwant\n%s", lines, e.lines())
	}
	if o.Status != want.status {
		e.Fatalf("the status is %d, want %d", o.Status, want.status)
	}
}

// checkNotes checks that a run names all that it leaves out, also with -q, and that _SUCCESS follows its status.
func (e *errand) checkNotes(o outcome, want verdictOfRun) {
	for _, kind := range []*note.Kind{note.OlderOutputs, note.ChangedReplaceable, note.ChangedFiles, note.RecordsWait} {
		n := o.note(kind)
		// A run that has first finished a stopped job names that job's records as an earlier job's.
		isOptional := kind == note.RecordsWait && want.bad > 0 && n != nil
		if (n != nil) != slices.Contains(want.notes, kind) && !isOptional {
			e.Fatalf("the run has the note %s: got %t", kind.Name, n != nil)
		}
		if start, _, _ := strings.Cut(n.GetText(), ":"); !strings.Contains(o.Stderr, start) {
			e.Fatalf("the note %s is not printed", kind.Name)
		}
	}
	if want.bad > 0 && !saysFailed.MatchString(o.Stderr) {
		e.Fatalf("the run is silent about %d bad records", want.bad)
	}
	if _, isMarked := filesBelow(e.path("out"))["_SUCCESS"]; len(e.rows) > 0 && isMarked != (o.Status == 0) {
		e.Fatalf("after status %d, _SUCCESS exists: %t", o.Status, isMarked)
	}
}
