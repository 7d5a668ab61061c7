# Responds on TCP port 80 and UDP port 81 with the task's slot and the number of bytes received. TCP responses also
# include the client's address.
use strict;
use warnings;
use IO::Socket::INET;

# PID 1 of a container ignores signals that have no handler.
$SIG{TERM} = sub { exit 0 };
$SIG{PIPE} = "IGNORE";
my $slot = $ENV{SLOT};
sleep $ENV{START_SECONDS} if $ENV{START_SECONDS};
if (!$ENV{TCP_ONLY} && !fork) {
    my $socket = IO::Socket::INET->new(LocalPort => 81, Proto => "udp") or die "port 81: $!";
    while (1) {
        defined $socket->recv(my $datagram, 65535) or next;
        next if $datagram eq "quiet";
        $socket->send("slot $slot, " . length($datagram) . " bytes\n");
    }
}
my $listener = IO::Socket::INET->new(LocalPort => 80, Listen => 128, ReuseAddr => 1) or die "port 80: $!";
$SIG{CHLD} = "IGNORE";
while (1) {
    my $client = $listener->accept or next;
    next if fork;
    my ($first, $bytes) = (scalar <$client> // "", 0);
    if ($first =~ /^GET/) {
        while (my $line = <$client>) { last unless $line =~ /\S/ }
        print $client "HTTP/1.0 200 OK\r\n\r\n";
    } else {
        # Read until the client closes its side of the connection.
        $bytes = length $first;
        while (read $client, my $more, 65536) { $bytes += length $more }
    }
    print $client "slot $slot, client ", $client->peerhost, ", $bytes bytes\n";
    exit;
}
