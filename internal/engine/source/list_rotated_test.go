package source

import (
	"slices"
	"strings"
	"testing"
)

func TestList_OrdersRotatedLogsOldestFirst(t *testing.T) {
	for name, order := range map[string]string{
		"counters":      "a.log app.log.10.gz app.log.2.gz app.log.1 app.log.0 app.log app.log.bak b.log",
		"dates":         "app.log-20251231.gz app.log-20260101 app.log",
		"years":         "app.log.2025 app.log.2026 app.log",
		"seconds":       "app.log-1700000000 app.log-1800000000 app.log",
		"dated parts":   "app.log.2026-01-01_2 app.log.2026-01-01_10 app.log.2026-01-02 app.log",
		"no successor":  "data.csv.1 data.csv.2",
		"other folders": "a/app.log.1 a/app.log.2 b/app.log.2 b/app.log.1 b/app.log",
		"rotated twice": "app.log.1.gz.1 app.log.1.gz app.log",
	} {
		t.Run(name, func(t *testing.T) {
			want := strings.Fields(order)
			chdirToNewTree(t, want...)
			var members []string
			for _, path := range want {
				members = append(members, path, "")
			}
			for _, entry := range []string{".", "**/*"} {
				if got, err := listRelativePaths(t, entry); !slices.Equal(got, want) {
					t.Errorf("%s lists %q (%v), want %q", entry, got, err, want)
				}
			}
			if got, err := newFakeListingBucket(want...).findKeys(t.Context(), "**/*"); !slices.Equal(got, want) {
				t.Errorf("a bucket lists %q (%v), want %q", got, err, want)
			}
			if got, err := readMembers(t, "a.tar/", buildTar(nil, members...)); strings.ReplaceAll(got, "=", "") != order {
				t.Errorf("an archive lists %q (%v), want %q", got, err, want)
			}
			slices.Reverse(want)
			if got, err := listRelativePaths(t, want...); !slices.Equal(got, want) {
				t.Errorf("files that are named one by one are listed as %q (%v), want %q", got, err, want)
			}
		})
	}
}
