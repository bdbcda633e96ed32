//go:build linux && cgo

package sequences

import (
	"fmt"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/contract/note"
)

// unit says what an errand pays for.
type unit string

const (
	ofFiles   unit = "files"
	ofLines   unit = "lines"
	ofValues  unit = "values"
	ofRecords unit = "records" // the records inside files, which are not items
)

func (u unit) hasFiles() bool { return u == ofFiles || u == ofRecords }

const (
	noLimit = -1 // the job has no --max-bad

	overwriting = "--overwrite=true"
	keeping     = "--if-changed=keep"
	replacing   = "--if-changed=replace"
	addingAll   = "--if-changed=add"
	skipping    = "--if-changed=skip"
)

// answer is the result of a paid call.
type answer struct {
	ID      int `json:"id"`
	Version int `json:"version"`
}

// outputRow is a line of the output. A line that the user has written has an empty answer.
type outputRow struct {
	answer
	input string
	run   int
	isOld bool // the user has written it, and it is older than its input
}

func (r outputRow) line() string { return fmt.Sprintf(`{"id":%d,"version":%d}`+"\n", r.ID, r.Version) }

// entry is an input that is done.
type entry struct {
	ids  []int // its content at that time
	runs []int // the runs that have read it
}

// pile has the records that a job has dead-lettered.
type pile struct {
	job   string
	run   int
	ids   []int
	files map[string][]int // all of the job's files, as it has read them
}

// books is the model of an errand. An input is a file, a line or a value. Its content is a list of IDs, each of which
// costs one call.
type books struct {
	kind    unit
	isNamed bool // the job has --output-name
	maxBad  int
	version int // of the command; negative if it has a typo
	inputs  map[string][]int
	locked  map[int]bool // the IDs whose calls fail

	hasPaid  bool // a call has succeeded
	accepted int  // the version that needs no flag
	known    map[string]entry
	failed   []string // the items that have failed in the last run
	sizes    []int    // for each run, how many inputs it has finished
	rows     []outputRow
	waiting  []pile

	// isResumed means that the next command makes two runs: it finishes a stopped job of items, and then starts a new
	// job. That one reads the file mended, if there is one.
	isResumed bool
	mended    string
}

// verdictOfRun is what a command should do.
type verdictOfRun struct {
	status int
	calls  []int // the IDs whose calls succeed
	bad    int   // the number of calls that fail
	notes  []*note.Kind
}

func (b *books) names() []string   { return slices.Sorted(maps.Keys(b.inputs)) }
func (b *books) isBroken() bool    { return b.version < 0 }
func (b *books) fails(id int) bool { return b.isBroken() || b.locked[id] }

func (b *books) forget() {
	b.known, b.failed, b.rows, b.waiting = map[string]entry{}, nil, nil, nil
	b.hasPaid = false
}

func (b *books) hasOutput(name string) bool {
	return slices.ContainsFunc(b.rows, func(r outputRow) bool { return r.input == name })
}

func (b *books) dropOutput(name string) {
	b.rows = slices.DeleteFunc(b.rows, func(r outputRow) bool { return r.input == name })
}

// lines returns the sorted lines of the output, with the names of their files if those are known.
func (b *books) lines() (lines []string) {
	for _, r := range b.rows {
		if b.isNamed {
			lines = append(lines, r.input+".out: "+r.line())
		} else {
			lines = append(lines, r.line())
		}
	}
	slices.Sort(lines)
	return lines
}

// older returns the inputs whose outputs can't be adopted. A value has no time.
func (b *books) older() []string {
	return slices.DeleteFunc(b.names(), func(name string) bool {
		isOld := slices.ContainsFunc(b.rows, func(r outputRow) bool { return r.input == name && r.isOld })
		return !isOld || b.kind == ofValues || b.known[name].ids != nil
	})
}

// changed returns the files whose content differs from what the output has, and that need --if-changed.
func (b *books) changed() []string {
	return slices.DeleteFunc(b.names(), func(name string) bool {
		return b.isNamed || b.known[name].ids == nil || slices.Equal(b.known[name].ids, b.inputs[name])
	})
}

// filesOf returns the present files that only the given run has read.
func (b *books) filesOf(run int) []string {
	return slices.DeleteFunc(b.names(), func(name string) bool { return !slices.Equal(b.known[name].runs, []int{run}) })
}

func (b *books) canReplace() bool {
	return !slices.ContainsFunc(b.changed(), func(name string) bool {
		runs := b.known[name].runs
		return len(runs) != 1 || len(b.filesOf(runs[0])) < b.sizes[runs[0]] || b.altersUnchangedFiles(runs[0])
	})
}

// altersUnchangedFiles reports whether replacing a run would apply an edited command to a file that hasn't changed.
func (b *books) altersUnchangedFiles(run int) bool {
	hasOtherCommand := func(r outputRow) bool { return r.run == run && r.Version != b.version }
	isUnchanged := func(name string) bool { return !slices.Contains(b.changed(), name) }
	return slices.ContainsFunc(b.rows, hasOtherCommand) && slices.ContainsFunc(b.filesOf(run), isUnchanged)
}

func (b *books) refusesCommand(flags []string) bool {
	hasConsent := slices.Contains(flags, keeping) || slices.Contains(flags, overwriting)
	return b.hasPaid && b.version != b.accepted && !hasConsent
}

// trial returns a copy of the model, on which a run can be tried.
func (b *books) trial() *books {
	c := *b
	c.known, c.rows, c.waiting = maps.Clone(b.known), slices.Clone(b.rows), slices.Clone(b.waiting)
	return &c
}

// stops reports whether a run with these flags exceeds its limit, and so commits nothing. Items that have failed
// before don't count.
func (b *books) stops(flags []string) bool {
	trial := b.trial()
	bad := trial.take(flags, "").bad
	if b.kind == ofRecords {
		return bad > max(b.maxBad, 0)
	}
	fresh := slices.DeleteFunc(trial.failed, func(name string) bool { return slices.Contains(b.failed, name) })
	return b.maxBad != noLimit && len(fresh) > b.maxBad
}

// followRenames gives the entry of a file that is gone to a new file with its content. IDs are unique, so only a
// renamed file has that content.
func (b *books) followRenames() {
	for name, ids := range b.inputs {
		for old, e := range b.known {
			if b.inputs[old] == nil && slices.Equal(e.ids, ids) {
				b.known[name] = e
				delete(b.known, old)
			}
		}
	}
}

// undoRuns takes back the runs that have read the changed files, as --if-changed replace does.
func (b *books) undoRuns() {
	for len(b.changed()) > 0 {
		run := b.known[b.changed()[0]].runs[0]
		for _, name := range b.filesOf(run) {
			delete(b.known, name)
		}
		b.rows = slices.DeleteFunc(b.rows, func(r outputRow) bool { return r.run == run })
		b.waiting = slices.DeleteFunc(b.waiting, func(p pile) bool { return p.run == run })
	}
}

// choose returns the inputs that a run reads. It enters those that are done without a call.
func (b *books) choose(flags []string) (chosen []string) {
	if !b.isNamed { // a new name needs a new output
		b.followRenames()
	}
	if slices.Contains(flags, overwriting) {
		b.forget()
	} else if slices.Contains(flags, replacing) {
		b.undoRuns()
	}
	changed, older := b.changed(), b.older()
	for _, name := range b.names() {
		e, isKnown := b.known[name]
		needsFlag := slices.Contains(changed, name) || slices.Contains(older, name)
		switch {
		case b.isNamed && !b.hasOutput(name), needsFlag && slices.Contains(flags, addingAll):
			chosen = append(chosen, name)
		case needsFlag && !slices.Contains(flags, skipping):
		case needsFlag, b.isNamed && !isKnown:
			b.known[name] = entry{b.inputs[name], e.runs}
		case !slices.Equal(e.ids, b.inputs[name]):
			chosen = append(chosen, name)
		}
	}
	return chosen
}

// take updates the model for a run that doesn't stop, and says what that run should do.
func (b *books) take(flags []string, job string) (v verdictOfRun) {
	chosen := b.choose(flags)
	deadLettered := pile{job: job, run: len(b.sizes), files: map[string][]int{}}
	b.sizes, b.failed = append(b.sizes, 0), nil
	if b.isResumed {
		b.sizes = append(b.sizes, 0)
	}
	// A file that fails with --if-changed add needs that flag again only in the next run.
	changed := slices.DeleteFunc(b.changed(), func(name string) bool { return slices.Contains(chosen, name) })
	for _, name := range chosen {
		ids := b.inputs[name]
		if b.kind != ofRecords && b.fails(ids[0]) {
			b.failed = append(b.failed, name)
			continue
		}
		run := deadLettered.run
		if b.isResumed && name == b.mended {
			run++
		}
		deadLettered.ids = append(deadLettered.ids, b.finish(name, run, &v)...)
		deadLettered.files[name] = ids
	}
	b.isResumed, b.mended = false, ""
	v.bad = len(b.failed) + len(deadLettered.ids)
	// A command whose invocations have all failed has made no output, so it stays a changed one.
	if len(chosen) == 0 || len(v.calls) > 0 {
		b.accepted = b.version
	}
	switch {
	case len(b.older()) > 0:
		v.notes = append(v.notes, note.OlderOutputs)
	case len(changed) > 0 && b.canReplace():
		v.notes = append(v.notes, note.ChangedReplaceable)
	case len(changed) > 0:
		v.notes = append(v.notes, note.ChangedFiles)
	}
	if v.notes != nil || v.bad > max(b.maxBad, 0) {
		v.status = 1
	}
	if len(b.waiting) > 0 {
		v.notes = append(v.notes, note.RecordsWait)
	}
	if deadLettered.ids != nil {
		b.waiting = append(b.waiting, deadLettered)
	}
	return v
}

// finish enters an input as done by the given run, and returns the IDs of its records that are dead-lettered.
func (b *books) finish(name string, run int, v *verdictOfRun) (bad []int) {
	if b.isNamed {
		b.dropOutput(name)
	}
	b.known[name] = entry{b.inputs[name], slices.Concat(b.known[name].runs, []int{run})}
	b.sizes[run]++
	return b.call(b.inputs[name], name, run, v)
}

// call adds the results of an input's calls to the output, and returns the IDs whose calls fail.
func (b *books) call(ids []int, input string, run int, v *verdictOfRun) (bad []int) {
	for _, id := range ids {
		if b.fails(id) {
			bad = append(bad, id)
			continue
		}
		v.calls, b.hasPaid = append(v.calls, id), true
		b.rows = append(b.rows, outputRow{answer: answer{id, b.version}, input: input, run: run})
	}
	return bad
}

// isIntact reports whether the files of a pile's job are still as it has read them.
func (b *books) isIntact(p pile) bool {
	for name, ids := range p.files {
		if !slices.Equal(b.inputs[name], ids) {
			return false
		}
	}
	return true
}

// retryItems updates the model for a retry of the last run, whose items have failed.
func (b *books) retryItems() (v verdictOfRun) {
	run := len(b.sizes) - 1
	b.failed = slices.DeleteFunc(b.failed, func(name string) bool {
		if b.fails(b.inputs[name][0]) {
			return false
		}
		b.finish(name, run, &v)
		return true
	})
	if len(b.failed) > max(b.maxBad, 0) {
		v.status = 1
	}
	if v.calls != nil {
		b.accepted = b.version
	}
	return v
}

// retry updates the model for a retry of the job with the given index in waiting.
func (b *books) retry(i int) (v verdictOfRun) {
	p := &b.waiting[i]
	p.ids = b.call(p.ids, "", p.run, &v)
	if p.ids == nil {
		b.waiting = slices.Delete(b.waiting, i, i+1)
	}
	return v
}
