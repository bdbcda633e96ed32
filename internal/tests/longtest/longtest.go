// Package longtest decides which tests run only in `make long`, and not in `go test ./...`. These are tests that
// build programs or start servers, slow tests, and the large sizes of other tests. The variable LONG_TESTS=1 turns
// them on.
package longtest

import (
	"flag"
	"os"
	"testing"
)

// Enabled reports whether long tests are on.
func Enabled() bool { return os.Getenv("LONG_TESTS") == "1" }

// Skip skips a long test, unless long tests are on.
func Skip(t testing.TB) {
	t.Helper()
	if !Enabled() {
		t.Skip("SKIPPED: a long test; make long runs it")
	}
}

// SkipUnlessNamed skips a test that is slow, but needs nothing special. The test runs if long tests
// are on, or if -run selects it. So `go test -run .` runs all such tests of a package.
func SkipUnlessNamed(t testing.TB) {
	t.Helper()
	if flag.Lookup("test.run").Value.String() == "" && !Enabled() {
		t.Skip("SKIPPED: a slow test; make long or -run runs it")
	}
}

// Full reports whether tests should use their large sizes. It is false with -short, so that the race detector can
// run the long tests at small sizes.
func Full() bool { return Enabled() && !testing.Short() }

// Size returns the large size if Full is true, and otherwise the small one.
func Size[T any](small, large T) T {
	if Full() {
		return large
	}
	return small
}
