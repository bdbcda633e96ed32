package kafka

import (
	"testing"

	"google.golang.org/protobuf/proto"
)

func TestParseKafkaURL_AcceptsKafkaClientSettingNames(t *testing.T) {
	for theirs, ours := range map[string]string{
		"b/t?security.protocol=sasl_ssl&sasl.mechanism=SCRAM-SHA-512&sasl.username=me&group.id=g": "me@b/t?tls=true&mechanism=SCRAM-SHA-512&group=g",
		"b/t?security.protocol=PLAINTEXT": "b/t?tls=false",
		"b/t?sasl.oauthbearer.client.id=me@corp&sasl.oauthbearer.token.endpoint.url=https://h/t&sasl.oauthbearer.scope=s": "me%40corp@b/t?token_url=https://h/t&scope=s",
	} {
		got, err := parseKafkaURL(theirs, "group")
		want, _ := parseKafkaURL(ours, "group")
		if err != nil || !proto.Equal(got, want) {
			t.Errorf("%s: got %v, want %v: %v", theirs, got, want, err)
		}
	}
}
