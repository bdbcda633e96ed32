package box

import (
	"os"
	"slices"
	"strings"
)

// Names lists environment variables. NAME* matches a prefix, and * matches every name.
type Names []string

// has reports whether any entry of the list matches the name.
func (n Names) has(name string) bool {
	return slices.ContainsFunc(n, func(allowed string) bool {
		start, many := strings.CutSuffix(allowed, "*")
		return allowed == name || many && strings.HasPrefix(name, start)
	})
}

// These lists name the environment variables that are allowed by default. Any other variable may hold a secret, or
// make a program run another program.
var (
	// harmless lists variables that programs inherit from the worker, and that every job may set.
	harmless = Names{"OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS"}
	// settable lists variables that every job may set, but that programs don't inherit, because results would then
	// differ between workers.
	settable = Names{"LANG", "LC_*", "TZ", "PYTHONHASHSEED"}
	// inherited lists variables that programs inherit from the worker, but that jobs may not set by default.
	inherited = Names{"PATH", "TERM", "USER", "LOGNAME", "SSL_CERT_FILE", "SSL_CERT_DIR", "CUDA_DEVICE_ORDER"}
)

// MaySet reports whether a job may set a variable on a worker that restricts programs. A bare * in Env doesn't
// allow jobs to set variables.
func (b *Box) MaySet(name string) bool {
	if b == nil || harmless.has(name) || settable.has(name) {
		return true
	}
	named := slices.DeleteFunc(slices.Clone(b.Env), func(allowed string) bool { return allowed == "*" })
	return named.has(name)
}

// Environ returns the variables that programs inherit. Each program gets its own HOME and TMPDIR.
func (b *Box) Environ() []string {
	env := os.Environ()
	if b == nil {
		return env
	}
	return slices.DeleteFunc(env, func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		return name == "HOME" || name == "TMPDIR" || !harmless.has(name) && !inherited.has(name) && !b.Env.has(name)
	})
}
