package duckdb

import (
	"errors"
	"testing"
)

// This package's tests don't link the driver.
func TestDriver_AbsenceIsAnError(t *testing.T) {
	errs := map[string]error{"WithParserDB": WithParserDB(nil)}
	_, errs["Open"] = Open(Options{})
	_, errs["OpenUnrestricted"] = OpenUnrestricted()
	_, errs["NewStream"] = NewStream(t.Context(), nil)
	_, errs["NewProjectedStream"] = NewProjectedStream(t.Context(), nil, nil)
	for function, err := range errs {
		if !errors.Is(err, ErrNotBuilt) {
			t.Errorf("%s: got %v, want ErrNotBuilt", function, err)
		}
	}
}

func TestDriver_SettingsAreIgnoredWhenAbsent(t *testing.T) {
	OpenInBackground()
	SetProcessMemoryLimit(1)
	if version := Version(); version != "" {
		t.Errorf("got the version %q, want none", version)
	}
}
