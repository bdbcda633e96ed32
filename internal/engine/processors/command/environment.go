package command

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"unicode"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
)

// markName is the environment variable that marks all processes that a program starts.
const markName = "MILLRACE_RUN"

var (
	workerMark = sync.OnceValue(rand.Text) // the unguessable prefix of this process's marks
	programs   atomic.Uint64
)

// newMark returns the mark for one program.
func newMark() string { return workerMark() + "." + strconv.FormatUint(programs.Add(1), 10) }

// inherited returns the part of the worker's environment that programs get, and the job's variables.
func inherited(b *box.Box, more map[string]string) []string {
	var env []string
	for _, entry := range b.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		if _, set := more[name]; !set && !strings.HasPrefix(name, "MILLRACE_") {
			env = append(env, entry)
		}
	}
	for name, value := range more {
		env = append(env, name+"="+value)
	}
	return env
}

// variables returns the environment variables that describe a batch to its program. The variable for the file is
// empty unless the batch has exactly one file.
func variables(a *processor.Attempt, in processor.Input) map[string]string {
	file := ""
	if len(in.Parts) == 1 {
		file = in.Parts[0].Name
	}
	return map[string]string{
		"MILLRACE_JOB": a.JobID, "MILLRACE_STAGE": a.Stage, "MILLRACE_FILE": file,
		"MILLRACE_BATCH": fmt.Sprint(a.Batch), "MILLRACE_ATTEMPT": fmt.Sprint(a.Number), "MILLRACE_POSITION": fmt.Sprint(a.Position),
	}
}

// environment returns a process's environment. For a warm program, it doesn't describe the batch.
func (p *program) environment(a *processor.Attempt, in processor.Input, cell *box.Cell, mark string) []string {
	env := append(withResources(p.base(), a), markName+"="+mark)
	for _, name := range []string{"HOME", "TMPDIR"} {
		if _, set := p.step.GetOptions().GetEnv()[name]; !set && cell.Home() != "" {
			env = append(env, name+"="+cell.Home())
		}
	}
	for name, value := range variables(a, in) {
		if name == "MILLRACE_JOB" || name == "MILLRACE_STAGE" || value != "" && !p.step.GetOptions().GetWarm() {
			env = append(env, name+"="+value)
			if name == "MILLRACE_FILE" { // also set Hadoop Streaming's names for this variable
				env = append(env, "mapreduce_map_input_file="+value, "map_input_file="+value)
			}
		}
	}
	for _, t := range a.Tables {
		if t.Path != "" {
			env = append(env, "MILLRACE_TABLE_"+strings.Map(variableRune, t.Name)+"="+t.Path)
		}
	}
	return env
}

// threadVariables limit the threads of numerical libraries. Without them, each process would start a
// thread for each core.
var threadVariables = []string{"OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS"}

// withResources returns a copy of an environment with a process's cores and GPUs.
func withResources(base []string, a *processor.Attempt) []string {
	sets := func(name string) func(string) bool {
		prefix := name + "="
		return func(entry string) bool { return strings.HasPrefix(entry, prefix) }
	}
	threads := strconv.Itoa(max(a.Threads, 1))
	env := append(slices.Clone(base), "MILLRACE_CPUS="+threads)
	// If the user set OMP_NUM_THREADS, use its value for all libraries, as MKL and OpenBLAS would by default.
	if i := slices.IndexFunc(base, sets(threadVariables[0])); i >= 0 {
		_, given, _ := strings.Cut(base[i], "=")
		if n, _ := strconv.Atoi(given); n > 0 {
			threads = given
		}
	}
	for _, name := range threadVariables {
		if !slices.ContainsFunc(base, sets(name)) {
			env = append(env, name+"="+threads)
		}
	}
	if len(a.GPUs) > 0 {
		env = append(slices.DeleteFunc(env, sets(gpu.Variable)), gpu.Variable+"="+strings.Join(a.GPUs, ","))
	}
	return env
}

// variableRune maps a character of a table's name to its form in the name of the table's environment variable.
func variableRune(c rune) rune {
	if c > unicode.MaxASCII || !unicode.IsLetter(c) && !unicode.IsDigit(c) {
		return '_'
	}
	return unicode.ToUpper(c)
}
