package sandbox

import (
	"os"
	"slices"
	"strings"
)

// EnvPatterns lists environment variables. NAME* matches a prefix, and * matches every name.
type EnvPatterns []string

// matches reports whether any entry of the list matches the name.
func (p EnvPatterns) matches(name string) bool {
	return slices.ContainsFunc(p, func(allowed string) bool {
		prefix, isWildcard := strings.CutSuffix(allowed, "*")
		return allowed == name || isWildcard && strings.HasPrefix(name, prefix)
	})
}

// These lists name the environment variables that are allowed by default. Any other variable may hold a secret, or
// make a program run another program.
var (
	// inheritedAndSettableEnv lists variables that programs inherit from the worker, and that every job may set.
	inheritedAndSettableEnv = EnvPatterns{"OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS"}
	// settableOnlyEnv lists variables that every job may set, but that programs don't inherit, because results would
	// then differ between workers.
	settableOnlyEnv = EnvPatterns{"LANG", "LC_*", "TZ", "PYTHONHASHSEED"}
	// inheritedOnlyEnv lists variables that programs inherit from the worker, but that jobs may not set by default.
	inheritedOnlyEnv = EnvPatterns{"PATH", "TERM", "USER", "LOGNAME", "SSL_CERT_FILE", "SSL_CERT_DIR", "CUDA_DEVICE_ORDER"}
)

// JobMaySetEnv reports whether a job may set a variable on a worker that restricts programs. A bare * in AllowedEnv
// doesn't allow jobs to set variables.
func (iso *Isolator) JobMaySetEnv(name string) bool {
	if iso == nil || inheritedAndSettableEnv.matches(name) || settableOnlyEnv.matches(name) {
		return true
	}
	named := slices.DeleteFunc(slices.Clone(iso.AllowedEnv), func(allowed string) bool { return allowed == "*" })
	return named.matches(name)
}

// Environ returns the variables that programs inherit. Each program gets its own HOME and TMPDIR.
func (iso *Isolator) Environ() []string {
	env := os.Environ()
	if iso == nil {
		return env
	}
	env = slices.DeleteFunc(env, func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		isInherited := inheritedAndSettableEnv.matches(name) || inheritedOnlyEnv.matches(name) || iso.AllowedEnv.matches(name)
		return !isInherited || name == "HOME" || name == "TMPDIR"
	})
	if path := iso.gpuAccess.libraryPath; path != "" && !iso.AllowedEnv.matches(libraryPathEnvVar) {
		env = append(env, libraryPathEnvVar+"="+path)
	}
	return env
}
