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

// ResolvePostgres returns a copy of a sink, with the URL parameters "table", "key" and "delete" moved into the
// fields of the same names.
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
			to.Url = to.Url + separator + parameter
			separator = "&"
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

// These patterns match the places where a URL may contain a password. passwordAfterUser matches even if the
// password has an unescaped / or ?.
var (
	passwordAfterUser = regexp.MustCompile(`^\w+://([^/?]*:[^/?]*|[^@:]*:.*)@`)
	passwordParameter = regexp.MustCompile(`(?i)password\s*=`)
)

const (
	postgresExample = "write postgres://user@host/database?table=name"
	storesPassword  = "has a password, which would be stored with the job"
	passwordAdvice  = "use PGPASSWORD or ~/.pgpass; on a cluster, workers get it from --allow-connect HOST:PORT=VARIABLE"
)

func hasPassword(text string) bool {
	isPassword := func(parameter string) bool { return passwordParameter.MatchString(unescaped(parameter)) }
	return passwordAfterUser.MatchString(text) || slices.ContainsFunc(strings.Split(text, "&"), isPassword)
}

func namesTwoTables(text string) bool {
	return strings.Count(strings.Replace(text, "?", "&", 1), "&table=") > 1
}

// PostgresInput is a table, a view or a query that a job reads.
type PostgresInput struct {
	// URL identifies the database, without the table or query.
	URL string
	// Exactly one of Table and Query is set.
	Table, Query string
	// Cursor is the column by which an incremental job finds new rows. If it is empty, the table's serial column
	// is used.
	Cursor string
}

// ReadsPostgres reports whether a source is a single PostgreSQL URL.
func ReadsPostgres(src *pb.Source) bool {
	return len(src.GetFiles()) == 1 && IsPostgres(src.GetFiles()[0])
}

// ParsePostgresInput reads the URL of an input. It ignores the parameters that only an output has.
func ParsePostgresInput(text string) PostgresInput {
	text, query := cutQuery(text)
	in := PostgresInput{Query: query}
	database, list, _ := strings.Cut(text, "?")
	parameters := slices.DeleteFunc(strings.Split(list, "&"), func(parameter string) bool {
		name, isCursor := strings.CutPrefix(parameter, "cursor=")
		if isCursor {
			in.Cursor = unescaped(name)
		}
		return isCursor
	})
	named := ResolvePostgres(&pb.PostgresSink{Url: database + "?" + strings.Join(parameters, "&")})
	in.URL = named.GetUrl()
	in.Table = named.GetTable()
	return in
}

var queryParameter = regexp.MustCompile(`[?&]query=`)

// cutQuery splits the "query" parameter off a URL. The parameter's value is the whole rest of the URL, because SQL
// may contain any character. A query that contains a space is not percent-decoded, so that LIKE '%ab' keeps its
// meaning.
func cutQuery(text string) (before, query string) {
	at := queryParameter.FindStringIndex(text)
	if at == nil {
		return text, ""
	}
	query = text[at[1]:]
	if decoded, err := url.QueryUnescape(query); err == nil && !strings.ContainsAny(query, " \t\n") {
		query = decoded
	}
	return text[:at[0]], strings.TrimRight(query, "; \t\r\n")
}

// Name returns the input's name for messages.
func (in PostgresInput) Name() string {
	if in.Query != "" {
		return "the PostgreSQL query"
	}
	return "the PostgreSQL table " + in.Table
}

// postgresInput checks the PostgreSQL URL of an input or a table. Its messages never quote the URL, which may hold
// a password.
func (c *checker) postgresInput(at, text string, spec *pb.JobSpec) {
	before, _ := cutQuery(text)
	switch in := ParsePostgresInput(text); {
	// Also search the whole URL, because a password parameter after the query would be parsed as part of the
	// query.
	case hasPassword(before), strings.Contains(text, "&password="):
		c.add(at, storesPassword, passwordAdvice)
	case in.Table == "" && in.Query == "":
		c.add(at, "names no table", postgresExample+", or ?query=SELECT …")
	case in.Table != "" && in.Query != "", namesTwoTables(before):
		c.add(at, "names two tables, or a table and a query", "keep one")
	case spec.GetFollow() != nil:
		c.add(at, "is in PostgreSQL, which a stream can't read", "use --incremental in place of --follow, as from cron; "+
			"to join the table, save it to a file with a second job: a stream reloads a joined file when it changes")
	}
}

// postgres checks sink.postgres. Its messages never quote the URL, which may hold a password.
func (c *checker) postgres(spec *pb.JobSpec) {
	const at = "sink.postgres"
	given := spec.GetSink().GetPostgres()
	if given == nil {
		return
	}
	to := ResolvePostgres(given)
	inURL := ResolvePostgres(&pb.PostgresSink{Url: given.GetUrl()})
	switch {
	case hasPassword(given.GetUrl()):
		c.add(at+".url", storesPassword, passwordAdvice)
	case !IsPostgres(given.GetUrl()):
		c.add(at+".url", "names no database", postgresExample)
	case to.GetTable() == "":
		c.add(at+".url", "names no table", postgresExample)
	case namesTwoTables(given.GetUrl()):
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
