package postgres

import (
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
)

var urlSchemes = []string{"postgres", "postgresql"}

const (
	urlFormatAdvice        = "write postgres://user@host/database?table=name"
	passwordAdvice         = "use PGPASSWORD or ~/.pgpass; on a cluster, workers get it from --allow-connect HOST:PORT=VARIABLE"
	malformedQuotesMessage = "has a name whose quotes are not closed, or not around all of it"
	quoteAdvice            = `write names as psql does, as in table="Sales"."Order", and an & in a name as %26`
)

// convertURLToSink implements connectorspec.Kind.ConvertURLToSink. It moves a PostgreSQL URL that is given as the
// output folder to sink.postgres.
func convertURLToSink(to *pb.Sink) error {
	files := to.GetFiles()
	if !proto.Equal(files, &pb.FileSink{Folder: files.GetFolder(), IfExists: files.GetIfExists()}) {
		return errors.New("options for output files don't apply to a PostgreSQL table: leave out --single, --output-name and --partition-by")
	}
	to.Postgres = &pb.PostgresSink{Url: files.GetFolder(), IfExists: files.GetIfExists()}
	to.Files = nil
	return nil
}

// canonicalTableLocation identifies a table, whichever user, scheme and parameters its URL has.
func canonicalTableLocation(table *pb.PostgresSink) string {
	database, _, _ := strings.Cut(table.GetUrl(), "?")
	_, database, _ = strings.Cut(database, "://")
	database = database[strings.LastIndexByte(database, '@')+1:]
	return database + " " + strings.TrimPrefix(pg.ParseTableName(table.GetTable()).String(), "public.")
}

func hasRepeatedTableParameter(text string) bool {
	return strings.Count(strings.Replace(text, "?", "&", 1), "&table=") > 1
}

// hasMalformedQuotes reports whether the name of a table, or of one of the columns, has a quote in the wrong place.
func hasMalformedQuotes(table string, columns ...string) bool {
	names := pg.ParseTableName(table)
	for _, column := range columns {
		names = append(names, pg.ParseName(column))
	}
	return slices.ContainsFunc(names, pg.Name.HasMalformedQuotes)
}

// checkInputURL implements connectorspec.Kind.CheckInputURL.
func checkInputURL(url string) (problem, advice string) {
	before, _ := connectorspec.CutSQLQuery(url)
	switch in := pg.ParseInput(url); {
	case in.Table == "" && in.Query == "":
		return "names no table", urlFormatAdvice + ", or ?query=SELECT …"
	case in.Table != "" && in.Query != "", hasRepeatedTableParameter(before):
		return "names two tables, or a table and a query", "keep one"
	case hasMalformedQuotes(in.Table, in.CursorColumn):
		return malformedQuotesMessage, quoteAdvice
	}
	return "", ""
}

// checkJobSpec checks sink.postgres. Its messages never quote the URL, which may hold a password.
func checkJobSpec(spec *pb.JobSpec, c connectorspec.Checker) {
	const fieldPath = "sink.postgres"
	sinkSpec := spec.GetSink().GetPostgres()
	if sinkSpec == nil {
		return
	}

	resolved := pg.ResolveSinkURL(sinkSpec)
	inURL := pg.ResolveSinkURL(&pb.PostgresSink{Url: sinkSpec.GetUrl()})
	switch {
	case connectorspec.HasPassword(sinkSpec.GetUrl()):
		c.AddError(fieldPath+".url", connectorspec.PasswordInURLProblem, passwordAdvice)
	case !slices.Contains(urlSchemes, location.Parse(sinkSpec.GetUrl()).Scheme):
		c.AddError(fieldPath+".url", "names no database", urlFormatAdvice)
	case resolved.GetTable() == "":
		c.AddError(fieldPath+".url", "names no table", urlFormatAdvice)
	case hasRepeatedTableParameter(sinkSpec.GetUrl()):
		c.AddError(fieldPath+".url", "names two tables", "keep one")
	case hasMalformedQuotes(resolved.GetTable(), append(resolved.GetKey(), resolved.GetDelete())...):
		c.AddError(fieldPath, malformedQuotesMessage, quoteAdvice)
	case slices.Contains(resolved.GetKey(), ""):
		c.AddError(fieldPath+".key", "has an empty name", "list columns of the result")
	case resolved.GetDelete() != "" && len(resolved.GetKey()) == 0:
		c.AddError(fieldPath+".delete", "needs a key", "add &key= with the columns that identify a row")
	case resolved.GetDelete() != "" && spec.GetSink().GetUnordered():
		c.AddError(fieldPath+".delete", "needs the changes of each key in their order", "leave out sink.unordered")
	}

	checkNotAlsoInURL := func(name string, isInField, isInURL bool) {
		c.CheckMutuallyExclusive("keep one",
			connectorspec.NewFieldPresence(fieldPath+"."+name, isInField), connectorspec.NewFieldPresence("the URL's "+name, isInURL))
	}
	checkNotAlsoInURL("delete", sinkSpec.GetDelete() != "", inURL.GetDelete() != "")
	checkNotAlsoInURL("table", sinkSpec.GetTable() != "", inURL.GetTable() != "")
	checkNotAlsoInURL("key", len(sinkSpec.GetKey()) > 0, len(inURL.GetKey()) > 0)
}
