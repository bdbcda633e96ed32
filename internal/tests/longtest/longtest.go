// Package longtest divides the tests into two tiers. Quick tests always run, and need only Go and a C++ compiler.
// Long tests take seconds, build programs or start servers, and run only if the environment has LONG_TESTS=1, as in
// `make long`. That variable also selects the large sizes of quick tests, unless -short is given.
// With -short, the costly ones among the long tests are skipped too.
package longtest

import (
	"os"
	"testing"
)

// Enabled reports whether long tests are on.
func Enabled() bool { return os.Getenv("LONG_TESTS") == "1" }

// Skip skips a long test, unless long tests are on.
func Skip(t testing.TB) {
	t.Helper()
	if !Enabled() {
		t.Skip("SKIPPED: a long test; set LONG_TESTS=1 to run it")
	}
}

// SkipCostly is like Skip, but also skips the test with -short. It marks a long test that is too slow to run on every
// change, or with the race detector.
func SkipCostly(t testing.TB) {
	t.Helper()
	if !UsesLargeSizes() {
		t.Skip("SKIPPED: a costly test; set LONG_TESTS=1 and omit -short to run it")
	}
}

// UsesLargeSizes reports whether tests should use their large sizes. It is false with -short, which CI and the race
// detector use.
func UsesLargeSizes() bool { return Enabled() && !testing.Short() }

// Size returns the large size if UsesLargeSizes is true, and otherwise the small one.
func Size[T any](small, large T) T {
	if UsesLargeSizes() {
		return large
	}
	return small
}
