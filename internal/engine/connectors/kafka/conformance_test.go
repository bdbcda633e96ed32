package kafka

import (
	"crypto/rand"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/connectortest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestConnector_PassesConformanceSuite(t *testing.T) {
	broker, err := kfake.NewCluster(kfake.NumBrokers(1))
	must.OK(t, err)
	defer broker.Close()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker.ListenAddrs()...), kgo.RecordPartitioner(kgo.RoundRobinPartitioner()))
	must.OK(t, err)
	defer client.Close()
	newTopic := func(t testing.TB) *pb.Kafka {
		name := rand.Text()
		if _, err := kadm.NewClient(client).CreateTopic(t.Context(), 2, 1, nil, name); err != nil {
			t.Fatal(err)
		}
		return &pb.Kafka{Brokers: broker.ListenAddrs(), Topics: []string{name}}
	}
	connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
		topic := newTopic(t)
		return connectortest.Source{Spec: &pb.Source{Kafka: topic}, Append: func(rows []connectortest.Row) error {
			var messages []*kgo.Record
			for _, row := range rows {
				messages = append(messages, &kgo.Record{Topic: topic.Topics[0], Value: []byte(row.String())})
			}
			return client.ProduceSync(t.Context(), messages...).FirstErr()
		}}
	})
	connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
		topic := newTopic(t)
		return connectortest.Sink{Spec: &pb.Sink{Kafka: topic}, ReadCommitted: func() ([]connectortest.Row, error) {
			return connectortest.ReadRows(t, &pb.Source{Kafka: topic}), nil
		}}
	})
}
