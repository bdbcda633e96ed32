package kafka

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
)

// progressTestCluster is a fake cluster with the output topic "t".
type progressTestCluster struct {
	*kfake.Cluster
	t    *testing.T
	ctx  context.Context // ends if the test hangs
	spec *pb.Kafka
}

func withProgressTestCluster(t *testing.T, brokers int, test func(*progressTestCluster), options ...kfake.Opt) {
	synctest.Test(t, func(t *testing.T) {
		network := &kfake.VirtualNetwork{}
		ports := []int{9092, 9093, 9094, 9095}[:brokers]
		options = append(options, kfake.Ports(ports...), kfake.ListenFn(network.Listen), kfake.SeedTopics(1, "t"))
		fake := must.Get(kfake.NewCluster(options...))
		defer fake.Close()
		defer func(dial func(context.Context, string, string) (net.Conn, error)) { Dial = dial }(Dial)
		Dial = network.DialContext
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		test(&progressTestCluster{fake, t, ctx, &pb.Kafka{Brokers: fake.ListenAddrs(), Topics: []string{"t"}}})
	})
}

func (c *progressTestCluster) createProgressTopic(policy string) {
	must.OK(c.t, c.CreateTopic(progressTopic, 1, map[string]string{"cleanup.policy": policy}))
}

// expireProgress deletes the progress topic's messages, as retention would.
func (c *progressTestCluster) expireProgress() {
	must.OK(c.t, c.DeleteRecords(progressTopic, 0, c.PartitionInfo(progressTopic, 0).HighWatermark))
}

// hideConfigs makes the brokers respond as they do to a user without the right DescribeConfigs.
func (c *progressTestCluster) hideConfigs() {
	c.failConfigsFor(time.Hour, kerr.TopicAuthorizationFailed)
}

func (c *progressTestCluster) failConfigsFor(length time.Duration, failure *kerr.Error) {
	end := time.Now().Add(length)
	c.ControlKey(kmsg.DescribeConfigs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		if time.Now().After(end) {
			return nil, nil, false
		}
		response := r.ResponseKind().(*kmsg.DescribeConfigsResponse)
		for _, wanted := range r.(*kmsg.DescribeConfigsRequest).Resources {
			response.Resources = append(response.Resources, kmsg.DescribeConfigsResponseResource{
				ResourceType: wanted.ResourceType, ResourceName: wanted.ResourceName, ErrorCode: failure.Code,
			})
		}
		return response, nil, true
	})
}

// write begins a job's writing, and commits one message.
func (c *progressTestCluster) write(writerID string) error {
	to := &Sink{Spec: c.spec, WriterID: writerID}
	defer to.Close()
	if _, err := to.Fence(c.ctx); err != nil {
		return err
	}
	return to.Commit(c.ctx, sinktest.TextResults("a"), []byte("1"))
}

// runIncrementalJob commits one message with a bookmark in a new store.
func (c *progressTestCluster) runIncrementalJob(to *pb.Sink) sink.BookmarkCommitter {
	bookmarks := sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: func(*workpb.JobContext) sink.Sink {
		return &Sink{Spec: c.spec, BookmarkPrefix: "b", IsFiniteJob: true}
	}}
	job := must.Get(sinktest.PlanIncrementalJob(c.ctx, bookmarks, to))
	must.OK(c.t, sinktest.ApplyCommit(c.ctx, bookmarks, job, []byte("a\n")))
	return bookmarks
}

func (c *progressTestCluster) wantRefusal(err error) {
	c.t.Helper()
	if !isProcessorFailure(err) || !strings.Contains(err.Error(), "cleanup.policy=compact") {
		c.t.Errorf("got %v, want a refusal that names the setting", err)
	}
}

func TestProgressTopic_RefusedUnlessCompacted(t *testing.T) {
	for _, policy := range []string{"delete", "compact,delete"} {
		withProgressTestCluster(t, 1, func(c *progressTestCluster) {
			c.createProgressTopic(policy)
			c.wantRefusal((&Sink{Spec: c.spec, IsFiniteJob: true}).Check(c.ctx))
			c.wantRefusal(c.write("job"))
			if end := c.PartitionInfo("t", 0).HighWatermark; end != 0 {
				c.t.Errorf("%s: the output has grown to the offset %d", policy, end)
			}
		})
	}
}

func TestProgressTopic_WithHiddenConfigRefusedAfterFirstLoss(t *testing.T) {
	withProgressTestCluster(t, 1, func(c *progressTestCluster) {
		c.createProgressTopic("delete")
		c.hideConfigs()
		must.OK(c.t, c.write("job"))
		c.expireProgress()
		c.wantRefusal(c.write("job"))
	})
}

func TestProgressTopic_WorksWithServiceThatDescribesNoConfigs(t *testing.T) {
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.DescribeConfigs.Int16(), -1)
	withProgressTestCluster(t, 1, func(c *progressTestCluster) { must.OK(c.t, c.write("job")) }, kfake.MaxVersions(versions))
}

func TestProgressTopic_OnlyDenialHidesConfig(t *testing.T) {
	for _, failure := range []*kerr.Error{kerr.RequestTimedOut, kerr.UnknownTopicOrPartition, kerr.UnknownServerError} {
		withProgressTestCluster(t, 1, func(c *progressTestCluster) {
			c.createProgressTopic("delete")
			c.failConfigsFor(10*time.Second, failure)
			if err := c.write("job"); failure.Retriable {
				c.wantRefusal(err)
			} else if !errors.Is(err, failure) {
				c.t.Errorf("got %v, want %v", err, failure)
			}
		})
	}
}

func TestProgressTopic_FenceWaitsForLaggingBroker(t *testing.T) {
	withProgressTestCluster(t, 1, func(c *progressTestCluster) {
		must.OK(c.t, c.write("job"))
		caughtUpAt := time.Now().Add(20 * time.Second)
		c.ControlKey(kmsg.ListOffsets.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			c.KeepControl()
			response := r.ResponseKind().(*kmsg.ListOffsetsResponse)
			response.Topics = []kmsg.ListOffsetsResponseTopic{{
				Topic: progressTopic, Partitions: []kmsg.ListOffsetsResponseTopicPartition{{ErrorCode: kerr.UnknownTopicOrPartition.Code}},
			}}
			return response, nil, time.Now().Before(caughtUpAt)
		})

		to := &Sink{Spec: c.spec, WriterID: "job"}
		defer to.Close()
		if offsets, err := to.Fence(c.ctx); string(offsets) != "1" {
			c.t.Errorf("got the offsets %q: %v", offsets, err)
		}
	})
}

func TestProgressTopic_RecreatedOutputHasLostNoMarker(t *testing.T) {
	withProgressTestCluster(t, 1, func(c *progressTestCluster) {
		to := &pb.Sink{Kafka: c.spec}
		bookmarks := c.runIncrementalJob(to)
		must.OK(c.t, c.DeleteTopic("t"), c.CreateTopic("t", 1, nil))
		job := must.Get(sinktest.PlanIncrementalJob(c.ctx, bookmarks, to))

		client := must.Get(Connect(c.ctx, nil, c.spec, kgo.TransactionalID("aborted")))
		defer client.Close()
		must.OK(c.t, client.BeginTransaction(), client.ProduceSync(c.ctx, &kgo.Record{Topic: "t"}).FirstErr())
		must.OK(c.t, client.EndTransaction(c.ctx, kgo.TryAbort))
		if got := sinktest.NextCommitOrNoteKind(c.ctx, bookmarks, to); got != "1" {
			c.t.Errorf("after an aborted transaction: got %s, want the commit 1", got)
		}

		// A real run would send the pending commit, whatever else the topic holds.
		must.Get(bookmark.BeginCommit(c.ctx, bookmarks.Store, job.Plan.Bookmark, bookmark.JobResult{UnsentResult: &bookmarkpb.Unsent{}}))
		must.OK(c.t, c.write("other job"))
		if _, err := bookmarks.OpenDraft(c.ctx, &workpb.JobContext{Spec: job.Spec, PlanOnly: true}); err != nil {
			c.t.Errorf("a dry run with a pending commit: %v", err)
		}
	})
}

// An operator has corrected the policy after retention emptied the topic.
func TestProgressTopic_UsableAfterItWasEmptied(t *testing.T) {
	withProgressTestCluster(t, 1, func(c *progressTestCluster) {
		must.OK(c.t, c.write("job"))
		c.expireProgress()
		must.OK(c.t, c.write("new job"))
	})
}

func TestProgressTopic_LostMarkerDoesNotRestartIncrementalJob(t *testing.T) {
	for name, lose := range map[string]func(*progressTestCluster){
		"expired": func(c *progressTestCluster) {
			c.expireProgress()
			must.OK(c.t, c.write("other job"))
		},
		"deleted": func(c *progressTestCluster) { must.OK(c.t, c.DeleteTopic(progressTopic)) },
	} {
		t.Run(name, func(t *testing.T) {
			withProgressTestCluster(t, 1, func(c *progressTestCluster) {
				to := &pb.Sink{Kafka: c.spec}
				bookmarks := c.runIncrementalJob(to)
				lose(c)
				if got := sinktest.NextCommitOrNoteKind(c.ctx, bookmarks, to); got != "topic_bookmark" {
					c.t.Errorf("got %s, want the note topic_bookmark", got)
				}
			})
		})
	}
}

// Kafka's default is one replica, with which the loss of one broker would stop every job that writes.
func TestProgressTopic_IsReplicated(t *testing.T) {
	for _, test := range []struct{ brokers, outputReplicas, want int }{{1, 1, -1}, {2, 2, 2}, {3, 1, 3}, {4, 4, 4}} {
		withProgressTestCluster(t, test.brokers, func(c *progressTestCluster) {
			client := must.Get(Connect(c.ctx, nil, c.spec))
			defer client.Close()
			c.spec.Topics = []string{fmt.Sprint("replicas-", test.outputReplicas)}
			must.Get(kadm.NewClient(client).CreateTopic(c.ctx, 1, int16(test.outputReplicas), nil, c.spec.Topics[0]))

			var lastRequested int16
			c.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
				lastRequested = r.(*kmsg.CreateTopicsRequest).Topics[0].ReplicationFactor
				return nil, nil, false
			})
			must.OK(c.t, c.write("job"))
			if int(lastRequested) != test.want {
				c.t.Errorf("%+v: got the replication factor %d", test, lastRequested)
			}
		})
	}
}
