# The subtopics of each built-in topic of the operator `topics`, each with its zero-shot prompt.
# They form the outer ring of the paper's Figure 14. An image gets the best subtopic of its topic,
# so those of one topic should cover it, and have about the same breadth. Names are unique.

landscape:
  mountains: mountains
  hills: hills and a valley
  forest: a forest
  field: fields and meadows
  desert: a desert with dunes
  canyon: a canyon or rock formations
  beach: a sandy beach
  coast: a rocky coast with cliffs
  sea: the open sea with waves
  lake: a lake
  river: a river
  waterfall: a waterfall
  snow: snow and ice
  volcano: a volcano or a geyser
  cave: a cave
  underwater: a coral reef under water
  clouds: clouds in the sky
  sunset: a sunset
  night sky: the night sky or outer space

human:
  portrait of a woman: a portrait of a woman
  portrait of a man: a portrait of a man
  older person: an old person
  child: a child
  baby: a baby
  couple: a couple
  group: a group of friends or a family
  crowd: a crowd of people
  fashion: a person modelling clothes
  costume: a person in a costume or traditional dress
  wedding: a wedding
  performance: a musician or a dancer performing
  worker: a person at work
  uniform: a soldier or an officer in uniform
  meeting: a meeting or a speech
  passers-by: people in a street
  hands and feet: a close-up of hands or feet
  character: a cartoon character

animal:
  dog: a dog
  cat: a pet cat
  horse: a horse or a donkey
  livestock: cattle, sheep, goats or pigs
  big cat: a lion, a tiger or another wild cat
  wild canine: a wolf or a fox
  bear: a bear
  primate: a monkey or an ape
  deer and antelope: a deer or an antelope
  large herbivore: an elephant, a giraffe, a zebra, a rhino or a camel
  small mammal: a rodent, a rabbit or another small mammal
  marine mammal: a whale, a dolphin or a seal
  small bird: a songbird or a parrot
  water bird: a duck, a heron or another water bird
  bird of prey: an eagle or an owl
  poultry: a chicken or a turkey
  fish: a fish or a shark
  shellfish: a crab, a snail or a jellyfish
  lizard: a lizard or a crocodile
  snake: a snake
  turtle: a turtle
  amphibian: a frog or a salamander
  butterfly: a butterfly or a moth
  insect: a beetle, a bee or another insect
  spider: a spider or a scorpion

plant:
  flower: a close-up of a flower
  bouquet: a bouquet of flowers
  flower field: a field of flowers
  tree: a tree
  blossom: a branch with blossoms
  leaves: leaves
  grass and crops: grass or crops
  cactus: a cactus or a succulent
  houseplant: a potted plant
  berries and seeds: berries, cones or seeds on a plant
  mushroom: a mushroom
  garden: a garden or a park

food:
  fruit: fruit
  vegetables: raw vegetables
  salad: a salad
  bread: bread or pastries
  cake: a cake
  sweets: sweets, biscuits or chocolate
  ice cream: ice cream
  pizza: a pizza
  sandwich: a burger or a sandwich
  noodles: pasta or noodles
  rice: a rice dish or a curry
  soup: a soup
  meat: a meat dish
  seafood: seafood or sushi
  eggs and cheese: eggs or cheese
  hot drink: a cup of coffee or tea
  cold drink: juice, wine, beer or a cocktail

vehicle:
  car: a car
  sports car: a sports car or a racing car
  truck: a truck or a van
  bus: a bus
  emergency vehicle: a fire engine, an ambulance or a police car
  tractor: a tractor or a construction machine
  military vehicle: a tank
  motorcycle: a motorcycle or a scooter
  bicycle: a bicycle
  cart: a cart or a carriage
  train: a train or a tram
  airplane: an airplane
  helicopter: a helicopter
  balloon: a hot air balloon or an airship
  spacecraft: a rocket or a spacecraft
  boat: a boat
  ship: a large ship

building:
  house: a house
  high-rise: a skyscraper or an apartment block
  skyline: a city skyline
  street: a city street
  village: a village
  shop front: a shop front
  church: a church
  temple: a temple or a mosque
  castle: a castle or a palace
  ruins: ancient ruins
  monument: a monument, a statue or a fountain
  tower: a tower or a lighthouse
  bridge: a bridge
  harbour: a harbour or a pier
  factory: a factory or a power plant
  farm building: a barn or a hut
  stadium: a stadium
  facade: a door, a window or a wall

indoor:
  living room: a living room
  bedroom: a bedroom
  kitchen: a kitchen
  bathroom: a bathroom
  office: an office
  classroom: a classroom
  library: a library
  shop: the inside of a shop
  restaurant: the inside of a restaurant or a bar
  hall: a theatre or a large hall
  corridor: a corridor or a staircase
  workshop: a workshop or a laboratory

sport:
  football: football or rugby
  basketball: basketball or volleyball
  baseball: baseball or cricket
  racket sport: tennis or badminton
  golf: golf
  athletics: running or athletics
  cycling: cycling
  swimming: swimming or diving
  water sport: surfing, sailing or rowing
  winter sport: skiing, skating or ice hockey
  combat sport: boxing or martial arts
  fitness: fitness, yoga or gymnastics
  climbing: climbing or hiking
  skateboarding: skateboarding
  riding: horse riding

object:
  furniture: a piece of furniture
  lamp: a lamp or a candle
  kitchenware: dishes, cutlery or cookware
  container: a bottle, a vase or a box
  appliance: a household appliance
  computer: a computer or a phone
  camera and audio: a camera, a television or a loudspeaker
  clock: a clock or a watch
  tool: a hand tool
  machine: a machine or a mechanical part
  musical instrument: a musical instrument
  toy: a toy or a game
  sports equipment: a ball or sports equipment
  clothing: a piece of clothing
  shoes: shoes
  bag: a bag
  accessory: jewellery, glasses or a hat
  cosmetics: cosmetics or medicine
  stationery: pens and stationery
  textile: a rug, a cushion or a blanket
  weapon: a weapon
  artwork: a sculpture or a handicraft

text:
  document: a printed document
  handwriting: handwriting
  cover: a cover of a book or a magazine
  poster: a poster or an advertisement
  sign: a sign
  label: a label or packaging
  screenshot: a screenshot
  chart: a chart or a diagram
  map: a map
  comic: a comic

abstract:
  gradient: a smooth gradient of colours
  geometry: geometric shapes
  pattern: a repeating pattern
  texture: the texture of a surface
  lights: blurred lights
  abstract painting: an abstract painting

symbol:
  logo: a logo
  icon: a single icon
  icon set: a set of icons
  emblem: a flag or an emblem
  clip art: clip art
