package postgres

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
)

func TestResolveSinkURL(t *testing.T) {
	to := pg.ResolveSinkURL(&pb.PostgresSink{Url: "postgres://me@a:1,b:2/db?table=s.a%20b&sslmode=require&key=x,y&port=1"})
	if got := fmt.Sprint(to.GetUrl(), "|", to.GetTable(), to.GetKey()); got != "postgres://me@a:1,b:2/db?sslmode=require&port=1|s.a b[x y]" {
		t.Error(got)
	}
}

func TestJobSpec_RejectsSinkPasswordWithoutEchoingIt(t *testing.T) {
	for _, url := range []string{
		"postgres://me:secret@db/x", "postgresql://:secret@db", "postgres://me:secret/?@db/x", "postgres://me@site:secret@db/x",
		"postgres://db/x?password=secret", "postgres://db/x?a=%&p%61ssword=secret", "postgres://db/x?sslpassword=secret", "host=db password = secret",
		"postgres://db/x?query=x&sslpassword=secret", "postgres://db/x?query=x&pass%77ord=secret", "postgres://me:secret&query=b@db/x",
		"postgres://me:secret?query=b@db/x",
	} {
		_, err := jobspec.ParseJob([]byte("source: {files: [a]}\nstages: [{command: cat}]\nsink: {postgres: {table: t, url: '"+url+"'}}"), "job.yaml")
		if said := fmt.Sprint(err); !strings.Contains(said, "has a password") || strings.Contains(said, "secret") {
			t.Errorf("%s: %s", url, said)
		}
	}
}

func TestJobSpec_RejectsInputPasswordWithoutEchoingIt(t *testing.T) {
	for job, want := range map[string]string{
		"source: {files: ['postgres://db/x?query=TABLE t&password=secret']}":       "has a password",
		"source: {files: ['postgres://db/x?query=TABLE t&sslpassword=secret']}":    "has a password",
		"source: {files: ['postgres://db/x?query=TABLE t&pass%77ord=secret']}":     "has a password",
		"source: {files: ['postgres://me:secret&query=b@db/x?table=t']}":           "has a password",
		"source: {files: [a]}\ntables: {'postgres://me:secret@db/x?table': users}": "a URL in place of a name",
	} {
		_, err := jobspec.ParseJob([]byte(job+"\nstages: [{command: cat}]"), "job.yaml")
		if said := fmt.Sprint(err); !strings.Contains(said, want) || strings.Contains(said, "secret") {
			t.Errorf("%s: %s", job, said)
		}
	}
}

func TestParseInput(t *testing.T) {
	const url = "postgres://me@db:5432/x"
	for parameters, want := range map[string]pg.Input{
		"?table=a%20b&sslmode=require&cursor=id&key=k":    {URL: url + "?sslmode=require", Table: "a b", CursorColumn: "id"},
		"?query=SELECT a & 1 FROM t WHERE b LIKE '%ab@';": {URL: url, Query: "SELECT a & 1 FROM t WHERE b LIKE '%ab@'"},
		"?query=SELECT 1 FROM t WHERE password = ''":      {URL: url, Query: "SELECT 1 FROM t WHERE password = ''"},
		"?port=1&query=SELECT+1%2B1":                      {URL: url + "?port=1", Query: "SELECT 1+1"},
	} {
		job := &pb.JobSpec{Source: &pb.Source{Files: []string{url + parameters}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}}
		if got := pg.ParseInput(url + parameters); got != want || len(jobspec.Check(job)) > 0 {
			t.Errorf("%s gives %+v, and the faults %v", parameters, got, jobspec.Check(job))
		}
	}
}

func TestCanonicalTableLocation_IgnoresRedundantQuotes(t *testing.T) {
	place := func(table string) string {
		return canonicalTableLocation(&pb.PostgresSink{Url: "postgres://h/d", Table: table})
	}
	if place(`"public"."Order"`) != place("Order") || place(`"a.b"`) == place("a.b") {
		t.Error(place(`"public"."Order"`), place(`"a.b"`))
	}
}

func TestJobSpec_RejectsInvalidPostgresSinks(t *testing.T) {
	for sink, want := range map[string]string{
		"{postgres: {url: 'postgres://h/d?table=a&table=b'}}":                         "names two tables",
		"{unordered: true, postgres: {url: 'postgres://h/d?table=a&key=k&delete=d'}}": "in their order",
		`{postgres: {url: 'postgres://h/d?table="a.b'}}`:                              "quotes are not closed",
		`{postgres: {url: 'postgres://h/d?table=a&key="k"x'}}`:                        "quotes are not closed",
	} {
		_, err := jobspec.ParseJob([]byte("source: {files: [a]}\nstages: [{command: cat}]\nsink: "+sink), "job.yaml")
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", sink, err, want)
		}
	}
}
