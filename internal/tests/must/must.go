// Package must stops a test when a step of its setup fails, so that the test can be written without an if statement
// after each call. It imports only the standard library, because nearly every test binary links it.
package must

import "errors"

// T is the part of testing.TB that OK uses.
type T interface {
	Helper()
	Fatal(args ...any)
}

// OK fails the test and stops it if any of the errors is not nil.
func OK(t T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// Do panics if err is not nil. Use it where no test is at hand, as in TestMain or an example, and OK elsewhere.
func Do(err error) {
	if err != nil {
		panic(err)
	}
}

// Get returns the value of a call that also returns an error, as in must.Get(os.ReadFile(path)). It panics if the
// error is not nil, because Go doesn't allow passing the test together with the results of a call.
func Get[V any](value V, err error) V {
	Do(err)
	return value
}
