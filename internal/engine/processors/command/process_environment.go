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
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

// markerEnvVar is the name of an environment variable whose value, the marker, identifies a started program. Child
// processes inherit it, so the worker can find all of a program's descendants.
const markerEnvVar = "MILLRACE_INVOCATION"

var (
	workerMarkerPrefix = sync.OnceValue(rand.Text) // the unguessable prefix of all markers that this worker creates
	markerSequence     atomic.Uint64
)

// newEnvMarker returns a new, unique value for the variable markerEnvVar.
func newEnvMarker() string {
	return workerMarkerPrefix() + "." + strconv.FormatUint(markerSequence.Add(1), 10)
}

// buildBaseEnv returns the base environment of a program. It consists of the worker's variables that the isolator lets
// through, plus the job's own variables, which take precedence.
func buildBaseEnv(isolator *sandbox.Isolator, jobEnv map[string]string) []string {
	var env []string
	for _, entry := range isolator.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		if _, set := jobEnv[name]; !set && !strings.HasPrefix(name, "MILLRACE_") {
			env = append(env, entry)
		}
	}
	for name, value := range jobEnv {
		env = append(env, name+"="+value)
	}
	return env
}

// batchEnvVars returns the environment variables that describe a batch to its program. MILLRACE_FILE is empty unless
// the batch has exactly one file.
func batchEnvVars(a *processor.Attempt, in processor.Input) map[string]string {
	file := ""
	if len(in.Parts) == 1 {
		file = in.Parts[0].Name
	}
	return map[string]string{
		"MILLRACE_JOB":      a.JobID,
		"MILLRACE_STAGE":    a.Stage,
		"MILLRACE_FILE":     file,
		"MILLRACE_BATCH":    fmt.Sprint(a.BatchNumber),
		"MILLRACE_ATTEMPT":  fmt.Sprint(a.AttemptNumber),
		"MILLRACE_POSITION": fmt.Sprint(a.StartPosition),
	}
}

// buildEnv returns the environment for a new process. A warm program doesn't get the variables that describe a
// batch, because it serves many batches. Likewise, a process that may serve many jobs doesn't get the job's ID or
// stage.
func (p *program) buildEnv(a *processor.Attempt, in processor.Input, instance *sandbox.Instance, marker string) []string {
	env := append(p.applyDefaultEnv(withResourceEnv(p.baseEnv(), a), a), markerEnvVar+"="+marker)
	for name, folder := range instance.HomeAndTempEnv() {
		if _, set := p.step.GetOptions().GetEnv()[name]; !set {
			env = append(env, name+"="+folder)
		}
	}

	batchVars := batchEnvVars(a, in)
	if a.MayReuseAcrossJobs {
		delete(batchVars, "MILLRACE_JOB")
		delete(batchVars, "MILLRACE_STAGE")
	}
	for name, value := range batchVars {
		describesJob := name == "MILLRACE_JOB" || name == "MILLRACE_STAGE"
		if describesJob || value != "" && !p.step.GetOptions().GetWarm() {
			env = append(env, name+"="+value)
			if name == "MILLRACE_FILE" { // also set Hadoop Streaming's names for this variable
				env = append(env, "mapreduce_map_input_file="+value, "map_input_file="+value)
			}
		}
	}

	for _, t := range a.SideTables {
		if t.Path != "" {
			env = append(env, "MILLRACE_TABLE_"+strings.Map(toEnvVarRune, t.Name)+"="+t.Path)
		}
	}
	return env
}

// applyDefaultEnv applies Attempt.DefaultEnv to an environment, which it modifies.
func (p *program) applyDefaultEnv(env []string, a *processor.Attempt) []string {
	for name, value := range a.DefaultEnv {
		if _, set := p.step.GetOptions().GetEnv()[name]; set {
			continue
		}
		env = slices.DeleteFunc(env, matchesEnvVar(name))
		if value != "" {
			env = append(env, name+"="+value)
		}
	}
	return env
}

// matchesEnvVar returns a function that reports whether an entry of an environment sets the named variable.
func matchesEnvVar(name string) func(string) bool {
	prefix := name + "="
	return func(entry string) bool { return strings.HasPrefix(entry, prefix) }
}

// threadLimitEnvVars limit the threads of numerical libraries. Without them, each process would start a
// thread for each core.
var threadLimitEnvVars = []string{"OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS"}

// withResourceEnv returns a copy of an environment, plus the variables that tell a process how many cores and which
// GPUs it may use.
func withResourceEnv(base []string, a *processor.Attempt) []string {
	threads := strconv.Itoa(max(a.Threads, 1))
	env := append(slices.Clone(base), "MILLRACE_CPUS="+threads)

	// If the user set OMP_NUM_THREADS, use its value for all libraries, as MKL and OpenBLAS would by default.
	if i := slices.IndexFunc(base, matchesEnvVar(threadLimitEnvVars[0])); i >= 0 {
		_, userValue, _ := strings.Cut(base[i], "=")
		if n, _ := strconv.Atoi(userValue); n > 0 {
			threads = userValue
		}
	}
	for _, name := range threadLimitEnvVars {
		if !slices.ContainsFunc(base, matchesEnvVar(name)) {
			env = append(env, name+"="+threads)
		}
	}

	if len(a.GPUs) > 0 {
		env = append(slices.DeleteFunc(env, matchesEnvVar(gpu.VisibleDevicesEnvVar)), gpu.VisibleDevicesEnvVar+"="+strings.Join(a.GPUs, ","))
	}
	return env
}

// toEnvVarRune converts a character of a table's name for use in the variable name MILLRACE_TABLE_…. ASCII letters
// become upper case, digits stay, and everything else becomes an underscore.
func toEnvVarRune(c rune) rune {
	if c > unicode.MaxASCII || !unicode.IsLetter(c) && !unicode.IsDigit(c) {
		return '_'
	}
	return unicode.ToUpper(c)
}
