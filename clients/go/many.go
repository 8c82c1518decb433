package kv

import (
	"context"
	"errors"
	"io"
	"iter"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"dynamo.rs/kv/internal/pb"
)

const (
	// Keys in one request, as the nodes take them.
	batchMax = 100
	// Keys of one part of a listing, and how long it may take. Every half a second a node says how far it is.
	listed         = 10_000
	listingTime    = 10 * time.Second
	listingAttempt = 2 * time.Second
)

// GetMany reads many keys, and gives them in their order. Each key fails alone, with its name in the Found beside the error.
func (c *Client) GetMany(ctx context.Context, keys ...string) iter.Seq2[Found, error] {
	return func(yield func(Found, error) bool) {
		for part := range slices.Chunk(keys, batchMax) {
			found, failed := c.getBatch(ctx, part)
			for i, key := range part {
				found[i].Key = key
				if !yield(found[i], failed[i]) {
					return
				}
			}
		}
	}
}

// What is known of some keys. The others are named by their place.
type batch struct {
	keys   []string
	found  []Found
	failed []error
	// Without an answer.
	waiting []int
	// Too large for a part of a reply.
	alone []int
}

func (c *Client) getBatch(ctx context.Context, keys []string) ([]Found, []error) {
	b := batch{keys: keys, found: make([]Found, len(keys)), failed: make([]error, len(keys))}
	for i := range keys {
		b.waiting = append(b.waiting, i)
	}
	err := c.do(ctx, "get_many", "", func(o *operation) error {
		for len(b.waiting) > 0 {
			if err := b.ask(o); err != nil {
				return err
			}
			o.renew()
		}
		return nil
	})
	for _, i := range b.waiting {
		b.failed[i] = withKey(err, keys[i])
	}
	for _, i := range b.alone {
		b.found[i], b.failed[i] = c.read(ctx, "get_many", keys[i])
	}
	return b.found, b.failed
}

// Asks for those without an answer. The first of them gets one.
func (b *batch) ask(o *operation) error {
	return o.try(false, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		request, reply := new(pb.BatchGetRequest), new(pb.BatchGetResponse)
		r, pr := o.client.quorum.ofRead()
		for _, i := range b.waiting {
			request.Requests = append(request.Requests, &pb.GetRequest{
				Bucket: o.client.bucket, Key: []byte(b.keys[i]), AbsentOk: true, R: r, Pr: pr, BucketVersion: o.policy(),
			})
		}
		if err := conn.Invoke(ctx, service+"BatchGet", request, reply, options...); err != nil {
			return err
		}
		if again := b.take(o, reply.GetResults()); again != nil {
			return again
		}
		return nil
	})
}

// Sorts answers in. Returns why some keys are to be asked for again, unless the reply only had no room for them.
func (b *batch) take(o *operation, results []*pb.GetResult) (again *failure) {
	asked := b.waiting
	b.waiting = nil
	for at, i := range asked {
		if at >= len(results) {
			b.waiting = append(b.waiting, asked[at:]...)
			return &failure{code: codes.Internal, message: "the node's answer leaves keys out"}
		}
		response, told := results[at].GetResponse(), results[at].GetError()
		one := &failure{code: codes.Code(told.GetCode()), reason: told.GetReason(), message: told.GetMessage()}
		switch {
		case response.GetLeftOut() > 0 || one.reason == valueTooLarge:
			b.alone = append(b.alone, i)
		case response != nil:
			o.learn(response.GetInfo())
			b.found[i] = foundOf(b.keys[i], response)
			if isTyped(response) {
				b.failed[i] = withKey(o.refuse(ErrInvalid, isTypedMessage), b.keys[i])
			}
		case one.code == codes.NotFound:
			b.found[i] = Found{Context: told.GetNotFound().GetContext()}
		case one.reason == "REPLY_FULL":
			b.waiting = append(b.waiting, i)
		case one.again():
			b.waiting, again = append(b.waiting, i), one
		default:
			refused := o.refuse(one.kind(), one.message)
			refused.Reason = one.reason
			b.failed[i] = withKey(refused, b.keys[i])
		}
	}
	return again
}

func withKey(err error, key string) error {
	var failed *Error
	if !errors.As(err, &failed) {
		return err
	}
	of := *failed
	of.Key = key
	return &of
}

// Keys gives all keys with a value that begin with the prefix, in the order of the ring. It ends after its first error.
func (c *Client) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		request := &pb.ListKeysRequest{Bucket: c.bucket, Prefix: []byte(prefix), Limit: listed}
		for {
			var part *pb.ListKeysResponse
			err := c.do(ctx, "keys", prefix, func(o *operation) (err error) {
				o.within(listingTime, listingAttempt)
				part, err = o.list(request)
				return err
			})
			if err != nil {
				yield("", err)
				return
			}
			for _, key := range part.GetKeys() {
				if !yield(string(key), nil) {
					return
				}
			}
			if len(part.GetNextPageToken()) == 0 {
				return
			}
		}
	}
}

// The next part of a listing. Each has a request of its own, so that none lasts as long as its reader takes. Where one breaks
// off, another node goes on. The request then names the place from which the next part begins.
func (o *operation) list(request *pb.ListKeysRequest) (*pb.ListKeysResponse, error) {
	part := new(pb.ListKeysResponse)
	err := o.try(false, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, service+"ListKeys", options...)
		if err != nil {
			return err
		}
		if err := errors.Join(stream.SendMsg(request), stream.CloseSend()); err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		var last *pb.ListKeysResponse
		for goesOn := false; ; {
			page := new(pb.ListKeysResponse)
			err := stream.RecvMsg(page)
			switch {
			case err == nil && len(page.GetNextPageToken()) == 0:
				// Only the last page has no token. Nodes of the first release also sent such a one before a failure.
				last = page
			case err == nil:
				goesOn = true
				part.Keys = append(part.Keys, page.GetKeys()...)
				part.NextPageToken, request.PageToken = page.GetNextPageToken(), page.GetNextPageToken()
			case errors.Is(err, io.EOF) && last != nil:
				part.Keys, part.NextPageToken = append(part.Keys, last.GetKeys()...), nil
				return nil
			case goesOn && (errors.Is(err, io.EOF) || status.Code(err) == codes.DeadlineExceeded):
				// These were as many as were asked for, or as the time was enough for.
				return nil
			default:
				return err
			}
		}
	})
	if len(part.GetNextPageToken()) > 0 {
		// What has come is no failure.
		return part, nil
	}
	return part, err
}
