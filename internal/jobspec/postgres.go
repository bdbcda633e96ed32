package jobspec

import (
	"net/url"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// IsPostgres reports whether a text is the URL of a PostgreSQL database.
func IsPostgres(text string) bool {
	return strings.HasPrefix(text, "postgres://") || strings.HasPrefix(text, "postgresql://")
}

// ResolvePostgres returns a copy of a sink in which the URL's parameters table, key and delete have moved into their fields.
func ResolvePostgres(given *pb.PostgresSink) *pb.PostgresSink {
	to := proto.CloneOf(given)
	database, query, _ := strings.Cut(given.GetUrl(), "?")
	to.Url = database
	separator := "?"
	for parameter := range strings.SplitSeq(query, "&") {
		switch name, value, _ := strings.Cut(unescaped(parameter), "="); name {
		case "":
		case "table":
			to.Table = value
		case "delete":
			to.Delete = value
		case "key":
			to.Key = append(to.Key, strings.Split(value, ",")...)
		default:
			to.Url, separator = to.Url+separator+parameter, "&"
		}
	}
	return to
}

// unescaped decodes a part of a URL. It returns a malformed part unchanged.
func unescaped(part string) string {
	if text, err := url.PathUnescape(part); err == nil {
		return text
	}
	return part
}

// The places for a password in a URL. The first also matches a password with an unescaped / or ?.
var (
	passwordAfterUser = regexp.MustCompile(`^\w+://([^/?]*:[^/?]*|[^@:]*:.*)@`)
	passwordParameter = regexp.MustCompile(`(?i)password\s*=`)
)

// postgres checks sink.postgres. No fault quotes the URL, which may hold a password.
func (c *checker) postgres(spec *pb.JobSpec) {
	const at, example = "sink.postgres", "write postgres://user@host/database?table=name"
	given := spec.GetSink().GetPostgres()
	if given == nil {
		return
	}
	to, inURL := ResolvePostgres(given), ResolvePostgres(&pb.PostgresSink{Url: given.GetUrl()})
	isPassword := func(parameter string) bool { return passwordParameter.MatchString(unescaped(parameter)) }
	switch {
	case passwordAfterUser.MatchString(given.GetUrl()), slices.ContainsFunc(strings.Split(given.GetUrl(), "&"), isPassword):
		c.add(at+".url", "has a password, which would be stored with the job",
			"use PGPASSWORD or ~/.pgpass; on a cluster, workers get it from --allow-connect HOST:PORT=VARIABLE")
	case !IsPostgres(given.GetUrl()):
		c.add(at+".url", "names no database", example)
	case to.GetTable() == "":
		c.add(at+".url", "names no table", example)
	case strings.Count(strings.Replace(given.GetUrl(), "?", "&", 1), "&table=") > 1:
		c.add(at+".url", "names two tables", "keep one")
	case slices.Contains(to.GetKey(), ""):
		c.add(at+".key", "has an empty name", "list columns of the result")
	case to.GetDelete() != "" && len(to.GetKey()) == 0:
		c.add(at+".delete", "needs a key", "add &key= with the columns that identify a row")
	case to.GetDelete() != "" && spec.GetSink().GetUnordered():
		c.add(at+".delete", "needs the changes of each key in their order", "leave out sink.unordered")
	}
	c.exclusive("keep one", presence{at + ".delete", given.GetDelete() != ""}, presence{"the URL's delete", inURL.GetDelete() != ""})
	c.exclusive("keep one", presence{at + ".table", given.GetTable() != ""}, presence{"the URL's table", inURL.GetTable() != ""})
	c.exclusive("keep one", presence{at + ".key", len(given.GetKey()) > 0}, presence{"the URL's key", len(inURL.GetKey()) > 0})
}
