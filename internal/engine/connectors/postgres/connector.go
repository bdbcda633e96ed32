package postgres

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func init() {
	drivers.MarkLinked(drivers.Postgres)
	connector.Register(&connector.Connector{
		Kind: connectorspec.Kind{
			Name:             "PostgreSQL",
			Schemes:          urlSchemes,
			OutputTraits:     outputTraits,
			PasswordAdvice:   passwordAdvice,
			CheckInputURL:    checkInputURL,
			CheckJob:         checkJobSpec,
			ProtoFieldName:   "postgres",
			ConvertURLToSink: convertURLToSink,
			NormalizeSink:    func(to *pb.Sink) { to.Postgres = pg.ResolveSinkURL(to.GetPostgres()) },
		},
		OpenSource:          openSource,
		ReadRecords:         readRecords,
		BookmarkSectionName: "cursor",
		NewSink:             func(env connector.Env, job *workpb.JobContext) sink.Sink { return NewTableSink(env.Network, job) },
	})
}

// outputTraits describes a table as an output, for the planner.
func outputTraits(to *pb.Sink) connectorspec.OutputTraits {
	table := pg.ResolveSinkURL(to.GetPostgres())
	ifEmpty := proto.CloneOf(table)
	ifEmpty.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	ifEmpty.Key = nil
	var key []string
	for _, name := range table.GetKey() {
		key = append(key, pg.ParseName(name).Unquoted)
	}
	return connectorspec.OutputTraits{
		CommitMode:         connectorspec.CommitRows,
		DisplayName:        "the table " + table.GetTable(),
		DestinationID:      canonicalTableLocation(table),
		KeyColumns:         key,
		UpsertsByKey:       len(table.GetKey()) > 0,
		DeletesByKey:       table.GetDelete() != "",
		NeedsColumns:       true,
		WriteOptions:       &pb.Sink{Postgres: &pb.PostgresSink{Key: table.GetKey(), Delete: table.GetDelete()}},
		SinkRequiringEmpty: &pb.Sink{Postgres: ifEmpty},
	}
}
