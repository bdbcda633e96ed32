//go:build cgo

package sql

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A query reads members that no column has where another column would change what it
// reads.
func TestMembers(t *testing.T) {
	p := openPlanner(t)
	cols := columns("id BIGINT", `s STRUCT(x BIGINT, "in" STRUCT(y BIGINT), l STRUCT(z BIGINT)[])`)
	for query, want := range map[string]string{
		"SELECT * FROM input":                                     " id s",
		"SELECT count(*) FROM input WHERE id = 7":                 "id",
		"SELECT s.x FROM input":                                   "",
		"SELECT s.in.y FROM input":                                "",
		"SELECT s.* FROM input":                                   "s",
		"SELECT s.in FROM input":                                  "s",
		"SELECT s.l FROM input":                                   "s",
		"SELECT max(y) FROM (SELECT unnest(s.in) FROM input)":     "",
		"SELECT unnest(s.in) FROM input":                          "s",
		"SELECT s, count(*) FROM batch GROUP BY ALL":              "s",
		"WITH a AS (SELECT * FROM input) SELECT max(id) FROM a":   "id",
		"SELECT DISTINCT * EXCLUDE (id) FROM input":               " s",
		"SELECT count(DISTINCT input) FROM input WHERE id > 5;":   " id s",
		"PIVOT input ON id USING count(*) GROUP BY filename":      " id s",
		"SELECT * FROM input a JOIN (VALUES (1)) b(id) USING(id)": " id s",
	} {
		got, err := p.Members(t.Context(), query, cols)
		if strings.Join(got, " ") != want || err != nil {
			t.Errorf("%s: got %q, %v, want %q", query, got, err, want)
		}
	}
	if _, err := p.Members(t.Context(), "SELECT * FROM input", columns("Filename BIGINT")); err != nil {
		t.Errorf("a member called filename: %v", err)
	}
	if err := p.DB.Exec(t.Context(), "CREATE TEMP VIEW batch AS SELECT 1"); err != nil {
		t.Errorf("the planner leaves something behind: %v", err)
	}
}

func TestStrangeMembers(t *testing.T) {
	in := jsonInput(columns("id BIGINT"), textPart("a", 0, "{\"id\":1}\n{\"id\":2}\n"), textPart("b", 5, "{\"id\":3}\n{\"id\":4,\"err\":{\"x\":1}}\n{\"id\":5}\n"))
	step := &pb.SqlStep{Query: "SELECT * FROM batch", Members: []string{"", "id"}}
	at := newAttempt(t)
	_, err := runSQL(t, at, step, in)
	if !strings.Contains(fatal(err), `b at 14: its field "err"`) {
		t.Errorf("a member that no column has: %v", err)
	}
	at = newAttempt(t)
	at.allowed = 1
	rows, err := runSQL(t, at, step, in)
	wantRows(t, rows, err, "1", "2", "3", "5")
}
