# Serves the shop over HTTPS. See docs/guides/tutorial.md, then run:
#   SHOP_HOST=shop.example.com shoal stack deploy -c stack.yml -c https.yml shop
version: "3.9"

services:
  proxy:
    deploy:
      labels:
        shoal.https: ${SHOP_HOST:?set SHOP_HOST to the host name of the shop}:80
