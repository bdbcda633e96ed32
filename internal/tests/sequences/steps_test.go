//go:build linux && cgo

package sequences

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// destination is a folder or a table, as tools other than Millrace see it.
type destination interface {
	// output is the value of --output.
	output() string
	// empty returns the model before the first step.
	empty() model
	// operations returns roughly the maximum number of operations that the tripwire counts in one write.
	operations() int
	// snapshot returns the content, without the staged output of jobs.
	snapshot() map[string]string
	// read returns the rows. A folder whose files have several layouts is an error.
	read() ([]seenRow, layout, error)
	// writeWith adds a write's rows with another tool, and returns the tool's name.
	writeWith(*rapid.T, *write) string
}

// sequence is one destination with its history.
type sequence struct {
	*rapid.T
	model
	lab    *lab
	dir    string
	to     destination
	counts *tally

	families map[string][]*domain // the domains that each column may have, by column name
	writes   int
	partial  *write // the latest job that has dead-lettered records, until its retry
}

// steps lists the kinds of steps. Each step of a sequence is picked at random from the kinds that are possible,
// according to their weights.
var steps = []struct {
	weight     int
	isPossible func(*sequence) bool
	take       func(*sequence)
}{
	{2, always, writing(create)},
	{6, always, writing(add)},
	{2, always, writing(overwrite)},
	{9, func(s *sequence) bool { return s.layout.partitionBy != "" }, writing(replacePartitions)},
	{12, func(s *sequence) bool { return s.partial != nil }, (*sequence).retry},
	{6, func(s *sequence) bool { return len(s.shapers) == 0 }, (*sequence).writeWithAnotherTool},
	{2, func(s *sequence) bool { return len(s.rows) > 0 && !s.hasKey }, (*sequence).writeWithAnotherTool},
}

func always(*sequence) bool { return true }

func (s *sequence) run() {
	s.model = s.to.empty()
	s.families = map[string][]*domain{"k": pick(s.T, families...), "v": pick(s.T, families...), "extra": {cities}}
	for range pick(s.T, 2, 2, 2, 3, 3, 3, 4, 5) {
		var possible []func(*sequence)
		for _, step := range steps {
			for i := 0; i < step.weight && step.isPossible(s); i++ {
				possible = append(possible, step.take)
			}
		}
		pick(s.T, possible...)(s)
	}
}

// writing returns a step that writes in the given mode. If the write is refused, the step follows the advice in
// the error, and tries again.
func writing(how mode) func(*sequence) {
	return func(s *sequence) {
		w := s.drawWrite(how, pick(s.T, 1, 2, 2, 3, 3, 3, 4, 4, 4, 5, 5, 0))
		if len(w.rows) > 1 && s.partial == nil && chance(s.T, 20) {
			w.locked = []row{pick(s.T, w.rows...)}
		}
		var followed []string
		for name := cmp.Or(string(how), "write"); !s.write(name, w); name = "advice" {
			refusal := w.summary.GetError()
			if slices.Contains(followed, refusal) {
				s.Fatalf("the advice leads in a circle")
			}
			if followed = append(followed, refusal); !s.followAdvice(w) {
				return
			}
		}
	}
}

// write runs a write, and reports whether it was accepted.
func (s *sequence) write(name string, w *write) bool {
	input, lock := "id,lock\n0,none\n", filepath.Join(s.dir, w.name+".lock")
	var good []row
	for _, r := range w.rows {
		if len(w.locked) > 0 && r.agrees(w.locked[0], "id") {
			input += r.values["id"] + "," + lock + "\n"
			writeFile(lock, "")
		} else {
			input += r.values["id"] + ",none\n"
			good = append(good, r)
		}
	}
	writeFile(filepath.Join(s.dir, w.name+".csv"), input)
	a := attempt{name: name, write: w, args: s.commandLine(w), verdict: s.judge(w), want: s.after(w, w.mode, good)}
	if a.kills = a.verdict == mustAccept && chance(s.T, killPercent); a.kills && w.isLocal {
		a.args = append(a.args, "--key", filepath.Base(s.dir)+w.name)
	}
	earlier := s.layout
	if !s.try(a) {
		return false
	}
	keepsLayout := len(s.rows) > len(good) || w.mode == replacePartitions
	if len(good) > 0 && (s.conflicts(w.layout) || keepsLayout && !earlier.admits(s.layout)) {
		s.Fatalf("the files were %+v, the options %+v, and the files are %+v", earlier, w.layout, s.layout)
	}
	if len(w.locked) > 0 {
		s.partial = w
	}
	return true
}

func (s *sequence) commandLine(w *write) []string {
	args := []string{"submit", "--wait"}
	if w.isLocal {
		args = []string{"run"}
	}
	if len(w.locked) == 0 {
		args = append(args, w.query(), w.name+".csv")
	} else {
		job := fmt.Sprintf("source: {files: [%s.csv]}\nstages: [{function: gate}, {sql: %q}]", w.name, w.query())
		s.Logf("%s.yaml, which dead-letters %v:\n%s", w.name, w.locked, job)
		writeFile(filepath.Join(s.dir, w.name+".yaml"), job)
		args = append(args, w.name+".yaml", "--max-bad=1", "--retries=1")
	}
	if w.mode != create {
		args = append(args, "--"+string(w.mode))
	}
	options := w.options()
	for _, name := range slices.Sorted(maps.Keys(options)) {
		if value := *options[name]; value != "" {
			args = append(args, "--"+name+"="+value)
		}
	}
	return slices.Concat(args, w.flags, []string{"-o", s.to.output()})
}

// followAdvice applies one remedy of a refusal to the write. It returns false if there is none to apply.
func (s *sequence) followAdvice(w *write) bool {
	var remedies []*pb.Remedy
	for _, n := range append(w.summary.GetJob().GetFailure().GetNotes(), w.summary.GetRefusal()) {
		remedies = append(remedies, n.GetRemedies()...)
	}
	remedies = slices.DeleteFunc(remedies, func(r *pb.Remedy) bool { return r.GetNeedsValue() || len(r.GetFlags()) == 0 })
	if len(remedies) == 0 {
		return false
	}
	remedy := pick(s.T, remedies...)
	for _, flag := range remedy.GetFlags() {
		name, value, _ := strings.Cut(strings.TrimPrefix(flag, "--"), "=")
		switch option, how := w.options()[name], mode(name); {
		case option != nil:
			*option = value
		case how == add, remedy.GetDeletesData() && (how == overwrite || how == replacePartitions):
			w.mode = how
		default: // any other suggested flag must not change which rows are written
			w.flags = append(w.flags, flag)
		}
	}
	return true
}

// retry retries the latest job that has a dead letter, after removing the cause of the failure.
func (s *sequence) retry() {
	w := s.partial
	s.partial = nil
	must.Do(os.Remove(filepath.Join(s.dir, w.name+".lock")))
	a := attempt{name: "retry", write: w, args: []string{"retry", w.summary.GetJob().GetId()}, verdict: s.judgeRetry(w), want: s.afterRetry(w)}
	if s.hasKey && a.verdict != mustAccept {
		return // skip the retry: two jobs have written the same key, and either may win
	}
	a.kills = a.verdict == mustAccept && chance(s.T, 2*killPercent)
	s.try(a)
}

func (s *sequence) writeWithAnotherTool() {
	w := s.drawWrite(add, 2+below(s.T, 3))
	w.layout = cmp.Or(s.layout, w.layout)
	// Other tools don't check the destination's columns, so give them only compatible writes.
	differs := func(earlier *write) bool { return !slices.Equal(earlier.columns, w.columns) }
	if slices.ContainsFunc(s.shapers, differs) || slices.ContainsFunc(w.columns, func(c column) bool { return c.domain == blanks }) {
		return
	}
	tool := s.to.writeWith(s.T, w)
	s.Logf("%s writes %+v: %s", tool, w.layout, w.query())
	s.model = s.after(w, add, w.rows)
	s.check()
	s.counts.add("written by " + tool)
}

// killPercent is the percentage of writes that are killed. It is low, because a kill takes as long as five other
// steps.
const killPercent = 10

// attempt is a command, with the model that should result from it.
type attempt struct {
	name    string
	write   *write
	args    []string
	verdict verdict
	want    model
	kills   bool
}

// try runs a command, checks the rule in the package comment, and reports whether the command was accepted.
func (s *sequence) try(a attempt) bool {
	before := s.to.snapshot()
	var o outcome
	if a.kills {
		o = s.killAndResume(&a)
	} else {
		o = s.millrace(a.args...)
	}
	a.write.summary = o.summary()
	job := a.write.summary.GetJob()
	a.write.notes = slices.Concat(a.write.notes, job.GetNotes(), job.GetStats().GetCounters().GetNotes())
	isPartial := job.GetState() == pb.JobState_JOB_STATE_PARTIAL && a.write.summary.GetError() == ""
	accepted := o.Status == 0 || isPartial
	switch {
	case o.Status < 0, accepted && a.verdict == mustRefuse, !accepted && a.verdict == mustAccept:
		// Log the output instead of adding it to the failure. Rapid can't shrink a failure whose message has IDs
		// or times.
		s.Log(o.Stderr)
		s.Fatalf("%s %s, but has status %d", a.name, a.verdict, o.Status)
	case accepted:
		s.model = a.want
		s.check()
		s.counts.add(a.name, string(a.verdict), "accepted")
	case !maps.Equal(before, s.to.snapshot()):
		s.Fatalf("%s was refused, but has changed the destination", a.name)
	default:
		// The job may have staged files before it was refused, so check that readers don't see them.
		if a.verdict == mayRefuse {
			s.check()
		}
		s.counts.add(a.name, string(a.verdict), "refused")
	}
	return accepted
}

// killAndResume kills the process that commits, reads the destination, and lets the job finish. Sometimes a killed
// local run is abandoned instead, and a is changed to a new job that overwrites the destination.
func (s *sequence) killAndResume(a *attempt) outcome {
	n, shell := 1+below(s.T, s.to.operations()), s.lab.readyShell()
	victim := s.lab.worker
	if a.write.isLocal {
		victim = shell
	}
	s.Logf("with a kill before operation %d: millrace %q", n, a.args)
	killed, ended := s.lab.runOverWire(shell, command{Dir: s.dir, Args: a.args}, victim, n, filepath.Join(s.dir, lake))
	if !killed {
		s.counts.add("kill", "the job had ended")
		return <-ended
	}
	s.lab.shell = nil // don't reuse the shell, which is dead or still waits for the job
	defer shell.stop()
	fault := s.checkUnfinished(a.want)
	if !a.write.isLocal {
		s.lab.restartWorker()
	}
	o := <-ended
	if fault != nil {
		s.Fatal(fault)
	}
	if !a.write.isLocal {
		return o
	}
	if w := a.write; len(w.locked) == 0 && chance(s.T, 30) {
		w.mode = overwrite
		a.name, a.args, a.want = "overwrite after a kill", s.commandLine(w), s.after(w, overwrite, w.rows)
	}
	return s.millrace(a.args...)
}

// checkUnfinished checks that after a killed commit, a reader gets the old rows, the new rows, or an error.
func (s *sequence) checkUnfinished(want model) error {
	var seen []seenRow
	var err error
	if s.isTable {
		seen, _, err = s.to.read()
	} else {
		seen, err = s.readWithMillrace("run")
	}
	switch {
	case err != nil:
		s.counts.add("kill", "read as an error")
	case s.hasIDsOf(seen):
		s.counts.add("kill", "read as the old rows")
	case want.hasIDsOf(seen):
		s.counts.add("kill", "read as the new rows")
	default:
		return fmt.Errorf("after the kill, the rows are\n%v, want\n%v or\n%v", seen, s.rows, want.rows)
	}
	return nil
}

// check reads the destination with both another tool and Millrace, and compares the rows with the model.
func (s *sequence) check() {
	compare := func(reader string, seen []seenRow, err error) {
		if err != nil || !s.isSeenIn(seen) {
			s.Logf("error: %v\n got %v\nwant %v\nfrom %q", err, seen, s.rows, slices.Sorted(maps.Keys(s.to.snapshot())))
			s.Fatalf("%s reads other rows", reader)
		}
	}
	seen, found, err := s.to.read()
	compare("the other tool", seen, err)
	if s.layout = found; !s.isTable && len(s.rows) > 0 {
		seen, err = s.readWithMillrace("submit", "--wait")
		compare("Millrace", seen, err)
	}
}

func (s *sequence) readWithMillrace(verb ...string) ([]seenRow, error) {
	args := append(verb, "SELECT COLUMNS(*)::VARCHAR FROM input", s.to.output(), "--output-format=json", "--batch=1/1")
	o := s.lab.readyShell().run(command{Dir: s.dir, Args: args})
	if o.Status != 0 {
		return nil, errors.New(o.Stderr)
	}
	return parseRows(o.Stdout)
}

// parseRows parses JSON lines.
func parseRows(text string) (rows []seenRow, err error) {
	for line := range strings.Lines(text) {
		var r seenRow
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			return nil, fmt.Errorf("%q: %w", line, err)
		}
		rows = append(rows, r)
	}
	return rows, nil
}

func (s *sequence) millrace(args ...string) outcome {
	o := s.lab.readyShell().run(command{Dir: s.dir, Args: args})
	s.Logf("millrace %q\n%s", args, o.Stderr)
	return o
}
