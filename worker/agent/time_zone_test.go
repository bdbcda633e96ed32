package agent

import (
	"os"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestTimeZoneFile_AgreesWithTheZone(t *testing.T) {
	for _, zone := range []string{"Europe/Dublin", "America/St_Johns", "Australia/Lord_Howe", "Africa/Casablanca", "Asia/Tokyo", "Etc/GMT+5"} {
		want := must.Get(time.LoadLocation(zone))
		got := must.Get(time.LoadLocationFromTZData(zone, must.Get(os.ReadFile(must.Get(writeTimeZoneFile(t.TempDir(), zone))))))
		for at := time.Date(1750, 1, 1, 0, 0, 0, 0, time.UTC); at.Year() < 2200; at = at.Add(101 * time.Hour) {
			gotName, gotOffset := at.In(got).Zone()
			if name, offset := at.In(want).Zone(); gotName != name || gotOffset != offset {
				t.Fatalf("%s: got %v, want %v", zone, at.In(got), at.In(want))
			}
		}
	}
}

func TestTimeZoneFile_RefusesUnknownZones(t *testing.T) {
	for _, zone := range []string{"Europe/Vienn", "../zone", "Local"} {
		if path, err := writeTimeZoneFile(t.TempDir(), zone); err == nil {
			t.Errorf("%s: got %s", zone, path)
		}
	}
}
