package netpolicy

import (
	"strings"
	"testing"
)

func TestRules_AllowOnlyListedAddresses(t *testing.T) {
	t.Setenv("SECRET", "hunter2")
	for _, c := range []struct {
		entries, address string
		allowed          bool
		password         string
	}{
		{"", "db:5432", false, ""},
		{"db:5432=SECRET db:5432", "db:5432", true, "hunter2"},
		{"db:5432=SECRET", "db:5433", false, ""},
		{"db:5432=SECRET", "db.evil:5432", false, ""},
		{"db:5432=SECRET *", "evil:5432", true, ""},
		{"api:443", "apİ:443", false, ""},
		{"[::1]:9092", "[::1]:9092", true, ""},
		{"*", "/run/.s.PGSQL.5432", false, ""},
		{"/run/.s.PGSQL.5432", "/run/.s.PGSQL.5432", true, ""},
	} {
		r, err := ParseRules(strings.Fields(c.entries))
		if err != nil {
			t.Fatal(err)
		}
		if a, err := r.Authorize(Postgres, c.address); (err == nil) != c.allowed || a.password != c.password {
			t.Errorf("%+v: %v, password %q", c, err, a.password)
		}
	}
	for _, entry := range []string{"db", "db:0", ":1", "*:1", "*=SECRET", "db:1=", "db:1=hunter2", "*?tls=false", "db:1?password=hunter2", "db:1?ca=/missing",
		"db:1?key=/missing", "db:1?token_url=https://login/", "db:1?token_url=login"} {
		if _, err := ParseRules([]string{entry}); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", entry, err)
		}
	}
}
