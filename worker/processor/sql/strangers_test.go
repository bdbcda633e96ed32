//go:build cgo

package sql

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestStrangers(t *testing.T) {
	r := &run{columns: columns("id BIGINT", "s STRUCT(x BIGINT, l STRUCT(y INTEGER)[])", "m MAP(VARCHAR, STRUCT(z INTEGER))", "j JSON")}
	r.in.Format = pb.Format_FORMAT_JSON
	for _, c := range []struct{ members, text, want string }{
		{",id,s,m,j", `{"id":1,"s":{"x":2,"l":[{"y":1},{}]},"m":{"any":{"z":1}},"j":{"any":[1]}}`, ""},
		{",id,s,m,j", `{"id":"}","\u0069d":"a\\","err":1}`, "err 1"},
		{",id,s,m,j", "\n{\"s\":{\"x\":null,\"l\":[{\"y\":1},{\"y\":1,\n\"id\":2}]}}\n", "id 3"},
		{",id,s,m,j", `{"m":{"any":{"other":1}}}`, "other 1"},
		{",id", `{"s":{"other":1},"err":1}`, "err 1"},
		{"s", `{"err":{"x":1,"id":{"q":1}},"s":{"o":1}}`, "o 1"},
		{",id", "[{\"id\":1},\n{\"id\":1,\"x\":2}]", "x 2"},
		{",id", "{\"id\":\"no end\n{\"x\":1}", ""},
		{",id", "}{\"x\":1}", ""},
	} {
		r.q = &query{members: strings.Split(c.members, ",")}
		s := newStrangers(strings.NewReader(c.text), r.members(), false)
		name, err := s.next()
		got := fmt.Sprint(name, " ", s.line)
		if err != nil {
			got = ""
		}
		if got != c.want {
			t.Errorf("%s: %s: got %q, want %q", c.members, c.text, got, c.want)
		}
	}
}

// A query reads members that no column has where another column would change what it
// reads.
func TestMembers(t *testing.T) {
	p := openPlanner(t)
	cols := columns("id BIGINT", "s STRUCT(x BIGINT)")
	for query, want := range map[string]string{
		"SELECT * FROM input":                                     " id s",
		"SELECT count(*) FROM input WHERE id = 7":                 "id",
		"SELECT s.x FROM input":                                   "",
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
	if err := p.db.Exec(t.Context(), "CREATE TEMP VIEW batch AS SELECT 1"); err != nil {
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
