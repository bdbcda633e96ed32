import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonDeserializer;
import com.google.gson.JsonPrimitive;
import com.google.gson.JsonSerializer;
import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Deadline;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.protobuf.StatusProto;
import io.millrace.v1.CallOutcome;
import io.millrace.v1.CallRequest;
import io.millrace.v1.Format;
import io.millrace.v1.JobServiceGrpc;
import io.millrace.v1.JobServiceGrpc.JobServiceBlockingV2Stub;
import io.millrace.v1.JobSpec;
import io.millrace.v1.ReadResultRequest;
import io.millrace.v1.ReadResultResponse;
import io.millrace.v1.Sink;
import io.millrace.v1.Stage;
import io.millrace.v1.StartJobRequest;
import io.millrace.v1.SubmitJobRequest;
import io.millrace.v1.Upload;
import io.millrace.v1.UploadFileRequest;
import io.millrace.v1.ValueEncoding;
import java.io.ByteArrayOutputStream;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.time.Instant;
import java.time.OffsetDateTime;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeUnit;

/**
 * Sends orders from memory to a cluster, and prints an invoice for each, even if the leader dies meanwhile. With the
 * argument "call", it passes JSON values to a deployed function instead, and prints the outcome for each.
 *
 * <pre>
 * mvn -q compile
 * java -cp 'target/classes:target/dependency/*' Invoices head1:7400,head2:7400 3
 * java -cp 'target/classes:target/dependency/*' Invoices head1:7400,head2:7400 call embed '"a text"' '"another"'
 * </pre>
 */
public class Invoices {
  record Order(long id, long cents, Instant placed) {}

  record Invoice(long id, long gross, Instant due) {}

  static final String QUERY =
      "SELECT id, cents * 120 // 100 AS gross, placed + INTERVAL 48 HOUR AS due FROM input";
  static final int MAX_INLINE_BYTES = 512 << 10; // a whole request is limited to 1 MiB
  static final int CHUNK_BYTES = 256 << 10;
  static final Gson JSON = new GsonBuilder()
      .registerTypeAdapter(Instant.class,
          (JsonSerializer<Instant>) (time, type, context) -> new JsonPrimitive(time.toString()))
      .registerTypeAdapter(Instant.class,
          (JsonDeserializer<Instant>) (text, type, context) -> OffsetDateTime.parse(text.getAsString()).toInstant())
      .create();

  final List<String> servers; // the first one is the presumed leader
  final Deadline deadline = Deadline.after(10, TimeUnit.MINUTES);

  Invoices(List<String> servers) {
    this.servers = new ArrayList<>(servers);
  }

  public static void main(String[] args) throws Exception {
    var client = new Invoices(List.of(args[0].split(",")));
    if (args[1].equals("call")) {
      client.callFunction(args[2], List.of(args).subList(3, args.length));
      return;
    }

    var records = new ArrayList<String>();
    for (int id = 1; id <= Integer.parseInt(args[1]); id++) {
      records.add(JSON.toJson(new Order(id, 100L * id, Instant.parse("2026-03-01T08:00:00Z").plusSeconds(id))));
    }

    for (String line : client.readResult(client.submit(records)).lines().toList()) {
      Invoice invoice = JSON.fromJson(line, Invoice.class);
      System.out.println(invoice.id() + " " + invoice.gross() + " " + invoice.due().toEpochMilli());
    }
  }

  /** Calls a deployed function with up to 1,000 JSON values, and prints each item's values or its own failure. */
  void callFunction(String name, List<String> items) throws Exception {
    var request = CallRequest.newBuilder().setFunction(name).setEncoding(ValueEncoding.VALUE_ENCODING_JSON);
    items.forEach(item -> request.addItems(ByteString.copyFromUtf8(item)));
    for (CallOutcome outcome : onLeader(jobs -> jobs.call(request.build())).getOutcomesList()) {
      if (outcome.hasFailure()) {
        System.out.println("failed: " + outcome.getFailure().getMessage());
      }
      outcome.getValuesList().forEach(value -> System.out.println(value.toStringUtf8()));
    }
  }

  /** Starts a job over the records, and returns its ID. */
  String submit(List<String> records) throws Exception {
    var spec = JobSpec.newBuilder()
        .addStages(Stage.newBuilder().setSql(QUERY))
        .setSink(Sink.newBuilder().setFormat(Format.FORMAT_JSON));
    // Every attempt sends the same request ID, so a repeated call cannot create a second job.
    var request = SubmitJobRequest.newBuilder().setSpec(spec).setRequestId(UUID.randomUUID().toString());

    var data = ByteString.copyFromUtf8(String.join("\n", records));
    if (data.size() <= MAX_INLINE_BYTES) {
      request.getSpecBuilder().getSourceBuilder().addAllRecords(records);
      return onLeader(jobs -> jobs.submitJob(request.build())).getJob().getId();
    }

    var hash = ByteString.copyFrom(MessageDigest.getInstance("SHA-256").digest(data.toByteArray()));
    request.addUploads(Upload.newBuilder().setName("orders.jsonl").setSizeBytes(data.size()).setSha256(hash));
    String id = onLeader(jobs -> jobs.submitJob(request.build())).getJob().getId();
    onLeader(jobs -> {
      var upload = jobs.uploadFile();
      for (int start = 0; start < data.size(); start += CHUNK_BYTES) {
        var chunk = data.substring(start, Math.min(start + CHUNK_BYTES, data.size()));
        if (!upload.write(UploadFileRequest.newBuilder().setId(id).setData(chunk).build())) {
          break; // the coordinator already has the data
        }
      }
      upload.halfClose();
      return upload.read();
    });
    onLeader(jobs -> jobs.startJob(StartJobRequest.newBuilder().setId(id).build()));
    return id;
  }

  /** Waits for a job, and returns its result. A chunk may end anywhere, even within a character. */
  String readResult(String id) throws Exception {
    var result = new ByteArrayOutputStream();
    var request = ReadResultRequest.newBuilder().setId(id);
    return onLeader(jobs -> {
      var chunks = jobs.readResult(request.build());
      for (ReadResultResponse chunk; (chunk = chunks.read()) != null; ) {
        result.writeBytes(chunk.getData().toByteArray());
        request.setResumeToken(chunk.getResumeToken());
      }
      return result.toString(StandardCharsets.UTF_8);
    });
  }

  interface Call<T> {
    T run(JobServiceBlockingV2Stub jobs) throws StatusException, InterruptedException;
  }

  /** Repeats a call at each coordinator in turn, until the leader answers, the deadline passes or the thread is interrupted. */
  <T> T onLeader(Call<T> call) throws Exception {
    while (true) {
      // A new connection lets a load balancer choose again, and the keepalives detect a frozen leader.
      ManagedChannel channel = ManagedChannelBuilder.forTarget(servers.get(0)).usePlaintext()
          .keepAliveTime(10, TimeUnit.SECONDS).keepAliveTimeout(5, TimeUnit.SECONDS)
          .keepAliveWithoutCalls(true) // also while the connection is being established
          .build();
      try {
        return call.run(JobServiceGrpc.newBlockingV2Stub(channel).withDeadline(deadline));
      } catch (StatusException error) {
        if (deadline.isExpired() || !isRetryable(error)) {
          throw error;
        }
        System.err.println("retrying after " + error.getMessage());
      } finally {
        channel.shutdownNow();
      }
      Collections.rotate(servers, -1);
      Thread.sleep(500);
    }
  }

  /** An error without Millrace's ErrorInfo comes from the connection, whatever its status is. */
  static boolean isRetryable(StatusException error) throws InvalidProtocolBufferException {
    var details = StatusProto.fromThrowable(error).getDetailsList();
    if (details.stream().anyMatch(detail -> detail.is(RetryInfo.class))) {
      return true; // the coordinator is busy
    }
    for (Any detail : details) {
      if (detail.is(ErrorInfo.class) && detail.unpack(ErrorInfo.class).getDomain().equals("millrace")) {
        return error.getStatus().getCode() == Status.Code.UNAVAILABLE;
      }
    }
    return true;
  }
}
