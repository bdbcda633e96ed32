package pg

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// A PostgreSQL URL carries Millrace's own parameters (table, key, delete, cursor and query) beside those of the driver,
// as in postgres://host/shop?sslmode=require&table=orders&key=id. This file separates the two kinds.

// ResolveSinkURL returns a copy of a sink, with the URL parameters "table", "key" and "delete" moved into the
// fields of the same names.
func ResolveSinkURL(spec *pb.PostgresSink) *pb.PostgresSink {
	resolved := proto.CloneOf(spec)
	database, query, _ := strings.Cut(spec.GetUrl(), "?")
	resolved.Url = database
	separator := "?"
	for parameter := range strings.SplitSeq(query, "&") {
		switch name, value, _ := strings.Cut(connectorspec.UnescapeIfValid(parameter), "="); name {
		case "":
		case "table":
			resolved.Table = value
		case "delete":
			resolved.Delete = value
		case "key":
			resolved.Key = append(resolved.Key, splitNames(value, ",")...)
		default:
			resolved.Url = resolved.Url + separator + parameter
			separator = "&"
		}
	}
	return resolved
}

// Input is a table, a view or a query that a job reads.
type Input struct {
	// URL identifies the database, without the table or query.
	URL string
	// Exactly one of Table and Query is set.
	Table, Query string
	// CursorColumn is the column by which an incremental job finds new rows. If it is empty, the table's serial column
	// is used.
	CursorColumn string
}

// ParseInput reads the URL of an input. It ignores the parameters that only an output has.
func ParseInput(text string) Input {
	text, query := connectorspec.CutSQLQuery(text)
	in := Input{Query: query}
	database, list, _ := strings.Cut(text, "?")
	parameters := slices.DeleteFunc(strings.Split(list, "&"), func(parameter string) bool {
		name, isCursor := strings.CutPrefix(parameter, "cursor=")
		if isCursor {
			in.CursorColumn = connectorspec.UnescapeIfValid(name)
		}
		return isCursor
	})

	named := ResolveSinkURL(&pb.PostgresSink{Url: database + "?" + strings.Join(parameters, "&")})
	in.URL = named.GetUrl()
	in.Table = named.GetTable()
	return in
}

// DisplayName returns the input's name for messages.
func (in Input) DisplayName() string {
	if in.Query != "" {
		return "the PostgreSQL query"
	}
	return "the PostgreSQL table " + in.Table
}
